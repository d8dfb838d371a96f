"""Wire formats of p2pkv's protocols. This package performs no I/O. ``docs/protocol.md`` describes the byte layout.

* :mod:`.frame` and :mod:`.codec`: framing, and typed message bodies.
* :mod:`.peer`: messages between agents.
* :mod:`.engine` and :mod:`.engine_types`: messages between an engine and its agent.
* :mod:`.pages`: messages about engines' GPU pages, used both between agents and between an engine and its agent.
* :mod:`.fields` and :mod:`.limits`: shared field types and size limits.

``scripts/write_messages.py`` generates ``docs/messages.md`` from the messages' fields and docstrings.
"""
