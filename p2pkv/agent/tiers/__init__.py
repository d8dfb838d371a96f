"""This node's storage tiers (DRAM, disk, shared storage) and the movement of KV blocks between them.

* ``bundle`` builds the tiers.
* ``local_blocks`` announces the tiers' contents to peers.
* ``disk`` and ``shared`` implement the tiers below DRAM.
* ``demotion`` writes blocks to those lower tiers, and ``promotion`` reads blocks back.
* ``lower_tiers`` answers for both of them. :mod:`p2pkv.agent.placement` decides what is written, and what stays.
* ``intake`` fetches admitted blocks, and ``retirement`` deletes those of old weights.
* ``layouts`` tracks the layouts of the stored blocks.
* ``holders`` finds the nodes and tiers that hold a block.
* ``prefault`` allocates the arena's memory pages ahead of use.
* ``arena_sample`` keeps a sample of the arena's blocks for statistics.
"""
