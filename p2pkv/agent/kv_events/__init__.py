"""Subscribes to vLLM KV events to learn which blocks the engines hold in HBM, and publishes KV events for this node's
blocks.

One thread (:mod:`.service`) owns all sockets and state. The event loop only appends to that thread's queue.

* :mod:`.format` defines the wire format, and :mod:`.topics` maps topics and engines to caches.
* Subscribing: :mod:`.subscription` (sockets), :mod:`.sequence` (ordering and replay), :mod:`.engine_blocks` (one
  engine's blocks) and :mod:`.engine_registry` (all engines).
* Publishing: :mod:`.published_state` (which events to send) and :mod:`.publisher` (sockets and replay).
"""
