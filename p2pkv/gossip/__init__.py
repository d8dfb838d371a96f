"""Cluster membership and block index replication: tracks which nodes are alive and which KV blocks each node holds
(docs/algorithm.md). A *cell* is a group of nodes that share blocks.

* :mod:`.driver`: the entry point for the rest of the agent. It runs the gossip protocol on asyncio.
* ``core/`` (C++, :mod:`._gossip`): the protocol state machine, which does no I/O. ``simulator/`` simulates a whole cell
  in virtual time.
* :mod:`.cell`, :mod:`.views`: Python views of the member table. :mod:`.catch_up` waits for the initial index sync.
* :mod:`.net`: UDP datagrams and TCP connections. :mod:`.addresses`, :mod:`.own_address`: address handling.
* :mod:`.auth`: shared keys, datagram encryption, handshake authentication and TLS.
* :mod:`.discovery` finds seed nodes, and :mod:`.joining` diagnoses why joining through a seed node fails.
* :mod:`.identity`: the persistent node id and epoch.
* :mod:`.mismatches`: KV cache layout differences that keep nodes from sharing blocks.
* :mod:`.limited_log`, :mod:`.tasks`: rate-limited logging and task tracking.
"""
