"""The agent's side of the engine protocol.

``server`` accepts connections on the Unix socket, ``connection`` handles the handshake and framing, and ``session``
executes requests. ``tenants`` checks access, ``open_errors`` records rejected caches, and ``legacy_namespaces``
supports clients of version 0.1.0.
"""
