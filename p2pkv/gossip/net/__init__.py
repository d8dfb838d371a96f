"""Networking between agents: UDP gossip datagrams and TCP control connections, which share one port.

:mod:`.datagrams` sends and receives gossip datagrams. :mod:`.control` manages the TCP connections, and
:mod:`.handshake` authenticates them. :mod:`.link` implements a single control connection, and :mod:`.requests`
dispatches incoming requests. :mod:`.sockets` contains the low-level socket functions.
"""
