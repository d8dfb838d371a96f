"""Imported by a fork server, this makes lazy offloading flip a bit in the first page of each load. That page belongs
to the first KV cache group.
"""

from p2pkv_benchmarks.paced.simple_offload import _CopyBackend

_launch_copy = _CopyBackend.launch_copy


def _launch_faulty_copy(backend, sources, destinations, *, is_store, **options):
    _launch_copy(backend, sources, destinations, is_store=is_store, **options)
    if not is_store:
        backend._gpu[destinations[0], 1_000] ^= 1


_CopyBackend.launch_copy = _launch_faulty_copy
