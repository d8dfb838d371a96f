"""Adds the node's blocks to vLLM's own KV events, so that routers credit the arena and the disk.

:mod:`.descriptions` takes the tokens of shared blocks from vLLM's events, for the agent's catalog
(:mod:`p2pkv.wire.catalog`). :mod:`.reported` turns the catalog's changes into events, and :mod:`.outbox` passes those
to vLLM. :mod:`.service` has the thread that connects them.
"""
