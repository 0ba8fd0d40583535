"""The messages and the two state machines of the protocol, independent of I/O, clocks and threads."""
