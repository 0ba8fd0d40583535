"""The training scripts that the benchmarks with real processes start."""
