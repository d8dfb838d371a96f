"""The HBM tier: KV blocks in the GPU KV-cache pages of this node's engines (see ``docs/engines.md``).

``pools`` tracks which GPU page holds which block. ``workers`` sends copy commands to engine worker processes. ``saves``
copies pages to the arena, and ``save_queue`` batches those copies. ``leases`` lets peers read local pages, and
``reads`` lets local workers read peers' pages. ``tier`` handles engines' requests. All of this code runs on the event
loop.
"""
