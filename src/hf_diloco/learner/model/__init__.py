"""Read and write model parameters during training, regardless of how they are sharded."""
