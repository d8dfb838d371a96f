"""This node's storage tiers (DRAM, disk, shared storage) and the movement of KV blocks between them.

* ``bundle`` builds the tiers, and ``recovery`` takes over an earlier run's blocks.
* ``local_blocks`` stores blocks and leases them, and ``announcer`` announces the tiers' contents.
* ``disk`` and ``shared`` implement the tiers below DRAM, whose interface is in ``tier_below``.
* ``demotion`` writes blocks to those lower tiers, and ``promotion`` reads blocks back.
* ``lower_tiers`` is the way to reach both. :mod:`p2pkv.agent.placement` decides what is written, and what stays.
* ``intake`` fetches admitted blocks, and ``retirement`` deletes those of old weights.
* ``layouts`` tracks the layouts of the stored blocks.
* ``holders`` finds the nodes and tiers that hold a block.
* ``prefault`` allocates the arena's memory pages ahead of use.
* ``arena_sample`` keeps a sample of the arena's blocks for statistics.
"""
