"""The Ray backend. The `backend`, `options`, `outputs`, `resources` and `upload` modules do not require Ray."""
