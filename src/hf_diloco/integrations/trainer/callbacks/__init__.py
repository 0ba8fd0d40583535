"""What a script's own callbacks see of the run."""
