"""Move block data between nodes.

:mod:`.base` defines the transport interface, which :mod:`.tcp` and :mod:`.nixl` implement. :mod:`.io_workers` runs the
native threads that receive, verify and copy blocks. :mod:`.rails` selects RDMA ports, and :mod:`.connect_time`
estimates connection setup time.
"""
