"""The Ray backend. `backend` and `resources` can be imported without Ray."""
