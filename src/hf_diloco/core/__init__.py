"""Settings, the layout of fragments and other building blocks that have no I/O, clock or thread."""
