"""Tier HBM: blocks in the KV pages of this node's engines (``docs/hbm.md``).

``pools`` tracks which page holds which block, ``workers`` sends orders, ``saves`` has pages copied into the arena,
``save_queue`` batches the background saves, ``leases`` lets peers read pages, ``reads`` finds peers' pages for local
workers, and ``tier`` answers engines. Everything runs on the event loop.
"""
