"""Prefix queries, which find the nodes that hold a prompt's KV blocks. The agent and the router both use this package.

* :mod:`.types`: the request and response bodies of the HTTP API.
* :mod:`.tokenizers`: converts text to token ids.
* :mod:`.prompts`, :mod:`.engine_prompts`: find a model's KV caches, and compute the prompt's index keys for each cache.
* :mod:`.kv_groups`: computes the reusable prefix for models with several KV cache groups or a sliding window.
* :mod:`.hybrid_groups`: finds the groups that make up a hybrid model's checkpoints.
* :mod:`.units`: counts in hashed units, for engines whose hits may end inside a block.
* :mod:`.shards`: joins the layouts of a replica's shards into one cache.
* :mod:`.coverage`: computes the reusable prefix across groups and shards, for the cell, a node or a replica.
* :mod:`.scoring`: looks the keys up in the prefix index and builds the responses.
"""
