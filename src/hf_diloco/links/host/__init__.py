"""Communication between processes of one machine: an event loop, and messages with payloads in shared memory."""
