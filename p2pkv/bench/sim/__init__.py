"""``p2pkv sim-cache``: replays a trace on one ``cache``, or on a ``pool`` of several nodes."""
