"""One module for each command, and the helpers that only this command uses."""
