"""Connections between learners and the syncer.

- `base` defines the interface, and `learner_end` and `syncer_end` implement it over the network.
- `port/` contains the handshake, TLS and parallel TCP streams, which are shared by both transports.
- `direct/` implements the direct transport, which runs in background threads of the trainer and the syncer.
- `torch_rpc/` implements the RPC transport, which forks a client process on the learner and a server process on the
  syncer for each connection. A separate process listens on the port. `host/` connects these processes to their parent.

If a process dies, its peer notices immediately because the control connection closes. A suspended process or a network
outage is detected through missed heartbeats within ``link_timeout_seconds``, and a single stalled data stream within
twice that time. RPC processes also exchange heartbeats with their parent, so that they exit if the parent hangs and are
killed if they hang. In all cases, the learner keeps training and reconnects with a backoff of 0.1 s to 5 s.
"""
