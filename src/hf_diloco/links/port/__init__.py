"""The syncer's port: authentication, TLS and the streams beneath both transports."""
