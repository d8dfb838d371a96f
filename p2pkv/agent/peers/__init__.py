"""Block transfers between this node and its peers.

``bundle`` builds the components. ``transports`` selects a transport, ``link_speed`` reads the host's link speeds,
``probes`` checks failing peers, ``staging`` serves blocks from outside the arena, ``corruption`` reports checksum
failures, and ``pull_stats`` feeds the metrics.
"""
