"""The Ray backend. `backend`, `outputs` and `resources` can be imported without Ray."""
