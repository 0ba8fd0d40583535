"""Connections between learners and the syncer.

- `base` defines the interface, and `learner_end` and `syncer_end` implement it over the network.
- `port/` contains the handshake, TLS and parallel TCP streams, which are shared by both transports.
- `direct/` implements the direct transport, which runs in background threads of the trainer and the syncer.
- `torch_rpc/` implements the RPC transport, which forks a client process on the learner and a server process on the
  syncer for each connection. A separate process listens on the port. `host/` connects these processes to their parent.

If a process dies, its peer notices immediately because the control connection closes. A suspended process or a network
outage is detected when no byte has arrived on any stream for ``link_timeout_seconds``, and a single stalled stream
after six times as long. Idle streams carry heartbeats, which also keep proxies from closing them. RPC processes
exchange heartbeats with their parent too, so that they exit if the parent hangs and are killed if they hang. In
all cases, the learner keeps training and reconnects with a backoff of 0.1 s to 5 s.

These limits bound the resources that a peer can use. A connection is nearby if its round trip is so short that one
stream is enough for the payloads. Long-distance connections split each payload into chunks, and spread the chunks
over more streams.

- Connections that have not authenticated yet: 64 at a time. Each has 5 s to authenticate.
- Learner connections: 1,024
- Sockets of one RPC connection: 10 nearby, and up to 40 over a long distance. The syncer accepts up to 65 for one
  connection.
- Sockets of one direct connection: 2 nearby, and up to 17 over a long distance
- File descriptors of one RPC connection: 19 nearby, and up to 49 over a long distance.
- File descriptors of one direct connection: 1 per socket, and 2 more in the listener process
- Data per TLS key: 360 GiB, after which the learner reconnects to get a new encryption key
- Queued control messages per connection: 10,000 messages or 64 MiB
- One message, without its payload: 32 MiB
- One payload: Half of the receiving machine's memory
- Payloads that the receiver has not processed, per connection: 1 GiB, plus the payloads that are still arriving
- Chunks that arrived out of order: 48 MiB per direct connection. With RPC, 48 MiB for each of PyTorch's sockets
  whose data is spread over several streams.
- Speed test of `doctor`: 144 MiB and 60 s per stream, after authentication
- Additional private memory per RPC process: 1 GiB more than the helper process uses at startup. Memory that it
  shares with other processes is not counted.

A process also falls silent while one long call holds the GIL. It reconnects when it can run again.
"""
