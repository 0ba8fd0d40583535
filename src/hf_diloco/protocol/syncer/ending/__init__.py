"""How the last updates of a learner or of a run are delivered."""
