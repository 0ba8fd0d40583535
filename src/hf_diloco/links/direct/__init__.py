"""The direct transport, which sends frames over authenticated sockets without using helper processes."""
