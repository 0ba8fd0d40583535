"""Communication between the ranks of one learner."""
