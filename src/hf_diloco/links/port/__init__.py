"""Socket-level code shared by both transports: authentication, TLS and data streams."""
