"""Tools for experiments and analysis. Training needs none of them."""
