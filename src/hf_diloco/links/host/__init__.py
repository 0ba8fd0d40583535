"""Local inter-process communication: an event loop and message channels with shared-memory payloads."""
