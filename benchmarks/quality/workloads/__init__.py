"""The models, data and training steps of the quality benchmarks."""
