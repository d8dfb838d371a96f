"""The agent's side of the engine protocol.

``server`` accepts connections on the Unix socket, ``connection`` handles the handshake and framing, and ``session``
executes requests. ``tenants`` checks access, and ``open_errors`` records the engines that cannot use the cache.
"""
