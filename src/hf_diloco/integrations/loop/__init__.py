"""Components of the integration with Accelerate training loops."""
