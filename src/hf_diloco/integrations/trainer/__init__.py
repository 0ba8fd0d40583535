"""Components of the Trainer integration."""
