"""``P2PKVOffloadingConnector`` and ``P2PKVTier``, which add p2pkv as a secondary tier to vLLM's KV offloading.

* ``connector`` configures vLLM's offloading. It uses ``pool_files`` to clean up ``/dev/shm``.
* ``manager`` implements the offloading tier. ``lookup`` tracks the tier's block lookups, and ``transfers`` tracks its
  load and store jobs.
* ``planner`` restricts vLLM's loads to the prefix that is usable in all KV cache groups. It uses ``window_scan`` to
  limit sliding-window scans, and ``pool_space`` to keep loaded chunks in vLLM's CPU pool until they are used.
* ``restore`` finds the chunks in that pool that the cell has lost.
* ``session`` and ``region`` connect the tier to the p2pkv agent.
* ``internals`` contains all uses of vLLM's private parts, and ``self_test`` checks them at startup.
"""
