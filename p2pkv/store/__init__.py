"""Block storage of an agent: the DRAM tier, the disk tier, shared storage, and eviction policies.

* :mod:`.base`: block states, lease limits and other value types.
* :mod:`.dram`: the DRAM tier's interface for the event loop. It wraps the C++ metadata store in ``core/``, which I/O
  threads call directly.
* :mod:`.arena`: the shared memory that holds the blocks.
* :mod:`.prefault`: the process that faults in the arena's pages.
* :mod:`.numa`: the arena's placement on NUMA nodes.
* :mod:`.memory`: the host's memory and CPU limits.
* :mod:`.directory`: the shared-memory index through which engines read local blocks without a request to the agent.
* :mod:`.tier`, :mod:`.backoff`, :mod:`.mounts`: the interface, error tracking and mount checks of the tiers below DRAM.
* :mod:`.disks`, :mod:`.disk`, :mod:`.disk_reader`: the disk tier, one of its devices, and its reader threads.
* :mod:`.disk_files`, :mod:`.disk_manifest`, :mod:`.journal`, :mod:`.disk_recovery`: a disk's files and their recovery.
* :mod:`.disk_startup`, :mod:`.disk_guard`, :mod:`.disk_speed`: the handling of faulty disks, at startup and later.
* :mod:`.shared`: the shared-storage tier and its backends.
* :mod:`.eviction`, :mod:`.quotas`: eviction policies, and the tenants' limits in a tier.
"""

from __future__ import annotations
