"""What a learner saves, and how it keeps from overwriting the results of others."""
