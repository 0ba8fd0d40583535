"""Read and write the parameters of a live model, however they are sharded."""
