"""Background fetching of KV blocks.

``prefetcher`` handles prefetch and replication requests. ``warmup`` fills a new node's memory from its peers, and
``hot_keys`` lists the most recently used blocks that a warm-up fetches.
"""
