"""Operates a run through the syncer's port. `client` sends the `requests`, and `service` answers them.

No module here imports torch. The service runs in the threads of the port, and shares only files with the event loop.
"""
