"""This node's storage tiers (DRAM, disk, shared storage) and the movement of KV blocks between them.

* ``bundle`` builds the tiers.
* ``local_blocks`` announces the tiers' contents to peers.
* ``disk`` and ``shared`` implement the tiers below DRAM.
* ``demotion`` writes blocks to those lower tiers, and ``promotion`` reads blocks back.
* ``write_backlog``, ``write_plan``, ``write_budget``, ``flush_order`` and ``reuse_history`` decide what is written.
* ``eviction``, ``quotas`` and ``layouts`` decide which blocks stay in memory.
* ``holders`` finds the nodes and tiers that hold a block.
* ``prefault`` allocates the arena's memory pages ahead of use.
* ``arena_sample`` keeps a sample of the arena's blocks for statistics.
"""
