"""Components that the Trainer and Accelerate integrations share."""
