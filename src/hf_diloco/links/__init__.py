"""Connections between learners and the syncer.

- `base` defines the interface, and `learner_end` and `syncer_end` implement it over the network.
- `port/` has the handshake, TLS and the striped streams that both transports use.
- `direct/` is the transport that runs in threads of the trainer and the syncer.
- `torch_rpc/` is the RPC transport. A fork server starts a client process at the learner and a server process at the
  syncer for each connection, and a listener process serves the port. `host/` connects these processes to their parent.

If a process at either end dies, the other end sees the control connection close at once. A stopped process or a cut
network is noticed within the run's ``link_timeout_seconds``, because heartbeats stop. RPC processes also exchange
heartbeats with their parent: they exit if it hangs, and are killed if they hang. A single data stream may be silent for
twice as long. In every case, the learner keeps training and reconnects, after 0.1 s at first and 5 s at most.
"""
