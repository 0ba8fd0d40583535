"""The Ray backend. `backend`, `options`, `outputs`, `resources` and `upload` can be imported without Ray."""
