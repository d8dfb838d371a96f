"""Stub of the C++ extension (sources in ``p2pkv/native``). Lengths are in bytes; digests are 16 bytes each."""

from collections.abc import Sequence
from typing import Any

from typing_extensions import Buffer

HASH_IMPLEMENTATION: str

def copy(dst: Buffer, src: Buffer) -> bool:
    """Copy without the GIL; False when a page of either side is gone. Raises ValueError when the lengths differ."""

def copy_runs(rows: Buffer) -> bool:
    """:func:`copy` for each row of three 64-bit words: the addresses of destination and source, and the length."""

def address_of(buffer: Buffer) -> int:
    """Address of a buffer's first byte; the caller keeps the buffer alive while it uses it."""

def populate(address: int, length: int) -> int:
    """Fault pages in, writable. 0 or an errno (EINVAL where the kernel is too old)."""

def collapse(address: int, length: int) -> int:
    """Have the whole huge pages of this range be huge pages (MADV_COLLAPSE); how many bytes are now. Keeps what is in
    them; blocks without the GIL, some ms for each 64 MiB."""

def never_free(value: object) -> None:
    """Keep an object until the process ends, without its destructor being called even then."""

class Mapping:
    """The first ``length`` bytes of a file, shared, as a buffer; unmapped with the last reference to it or its buffers.

    Begins at a multiple of 2 MiB, so that huge pages are mapped as such. A child of this process does not inherit it.

    Raises:
        OSError: the kernel refuses."""

    address: int
    def __init__(self, fd: int, length: int, writable: bool) -> None: ...
    def __len__(self) -> int: ...
    def __buffer__(self, flags: int, /) -> memoryview: ...

class Workers:
    """Threads that copy and hash. ``fd`` becomes readable when :meth:`drain` has something."""

    fd: int
    def __init__(self, threads: int) -> None: ...
    def submit(self, job: int, work: int, items: Sequence[tuple[int, int, int]], deadline_s: float = -1.0) -> None:
        """Queue (dst, src, length) items: 0 copy, 1 copy and hash, 2 hash src. Memory stays in use until the job is
        drained. Nothing is written once ``deadline_s`` from now has passed (looked at every 256 KiB); negative = no
        deadline."""

    def prove(
        self,
        job: int,
        store: Store,
        arena: int,
        blocks: Sequence[Any],
        places: Sequence[int],
        checksums: bytes,
        deadline_s: float,
    ) -> None:
        """The bytes of reserved blocks are in their slots: commit those whose checksum is the owner's, and copy them to
        their places; see :class:`IoEngine`."""

    def drain(self) -> list[tuple[int, bytes, bytes, bytes]]:
        """(job, ok bytes, digests, statuses) of every finished job; statuses: of blocks to prove, where ``ok`` says
        that they are at their address, too."""

    def stop(self) -> None: ...

class IoEngine:
    """A thread that moves blocks between sockets and memory. ``fd`` becomes readable when :meth:`drain` has something.

    The caller keeps socket and memory alive until a job's final event, and uses neither meanwhile.
    """

    fd: int
    def __init__(self, transfers_max: int) -> None: ...
    def receive(
        self,
        job: int,
        fd: int,
        request: bytes,
        store: Store,
        arena: int,
        blocks: Sequence[Any],
        places: Sequence[int],
        deadline_s: float,
        news_bytes: int,
    ) -> bool:
        """Send ``request`` and receive GOT into the reserved slots, which are committed to ``store`` once their
        checksum is the owner's, and to their ``places`` (an address or 0 each, or none). False: the table is full."""

    def cancel(self, job: int) -> None: ...
    def drain(self) -> list[tuple[int, bool, int, int, bytes, bytes, int, float, bytes]]:
        """(job, final, code, first block, statuses, 1 per block that is at its address, payload bytes so far, seconds
        until the answer's first byte, detail) in order."""

    def stop(self) -> None:
        """End every transfer as cancelled and join the thread."""

class DirectoryReader:
    """Copies blocks out of an arena by its directory (``native/directory_reader.hpp``). Thread-safe.

    ``unchecked``: without looking afterwards whether the block was there all along. For tests.

    Raises:
        ValueError: not a directory, or of another version."""

    def __init__(self, table: Buffer, marks: Buffer, arena: Buffer, unchecked: bool = False) -> None: ...
    def copy_here(self, namespace: int, keys: object, buffers: object, block_bytes: int) -> list[bool] | None:
        """Copy every block that is in the arena: per key whether its buffer holds it now.

        None, and nothing was copied: not two lists of one length, of bytes and of writable buffers of ``block_bytes``.
        """

class Server:
    """Threads that answer peers' GETs from the arena. ``fd`` becomes readable when :meth:`drain` has something.

    ``arena_fd`` and the mapping at ``arena_base_address`` stay valid until :meth:`stop` has returned.
    """

    fd: int
    active: int
    bytes_served: int
    blocks_served: int
    gets: int
    refused: int
    protocol_errors: int
    cut_off: int
    connections_refused: int
    leases_given: int
    leases_held: int
    def __init__(
        self,
        store: Store,
        arena_fd: int,
        arena_base_address: int,
        lease_ttl_s: float,
        connections_max: int,
        bytes_per_s: float = 0.0,
        threads: int = 1,
    ) -> None:
        """``bytes_per_s``: of answers; beyond that readers are told "busy". 0: any."""

    def may_send(self, bytes: int) -> bool:
        """Whether so many bytes may be read from here now; they are counted if so. Thread-safe."""

    def add(self, fd: int, node: int) -> bool:
        """Serve a connected, non-blocking socket; the descriptor is the server's from here on. False: there are too
        many, and the reader is told "busy", or it was stopped; the descriptor is closed."""

    def drain(self) -> list[tuple[int, str]]:
        """(node, what it did wrong) for the log; at most some hundred are kept."""

    def stop(self) -> None:
        """Close every connection, give every lease back, join the threads."""

class Block:
    """One occupancy of one slot, from reservation to reuse. Owned by the store, and read-only.

    Compared and hashed by identity: as long as somebody has it, one block is one object. ``state``, ``pins`` and
    ``used_at`` may be another thread's doing a moment later.
    """

    @property
    def namespace(self) -> int: ...
    @property
    def key(self) -> bytes: ...
    @property
    def offset(self) -> int:
        """Where its bytes lie in the arena, in bytes."""
    @property
    def length(self) -> int:
        """In bytes."""
    @property
    def generation(self) -> int:
        """Differs between any two occupancies in one arena's life, so (offset, generation) names these bytes."""
    @property
    def used_at(self) -> float:
        """When it was last reserved, committed, pinned or touched, on the caller's clock (seconds)."""
    @property
    def uses(self) -> int:
        """Times that somebody has read it, or wanted to write it again, since it was committed; 255 at most."""
    @property
    def state(self) -> int:
        """A value of ``p2pkv.store.base.BlockState``."""
    @property
    def pins(self) -> int:
        """How many leases hold it; a key named twice under one lease counts twice."""
    @property
    def checksum(self) -> bytes:
        """xxh3_128 of its bytes, 16 bytes; empty until committed."""

class PageTable:
    """Which block is in which KV page of this node's engines (``native/page_table.hpp``). For one thread.

    Its length is the number of distinct blocks. Index keys are packed, 8 bytes each.
    """

    def __init__(self) -> None: ...
    def __len__(self) -> int: ...
    def add_pool(self, namespaces: Sequence[int], generations: Buffer) -> int:
        """Add an empty pool, and return its number. ``generations`` has 8 bytes per page, and is held until removal."""
    def remove_pool(self, pool: int) -> None:
        """Remove a pool; its number may be reused. ValueError: it still has filled pages."""
    def apply(
        self, pool: int, emptied: Sequence[int], filled: list[Any]
    ) -> list[tuple[int, list[bytes], bytes, bytes, list[bytes]]]:
        """Empty pages, then fill pages (``wire.pages.FilledPage``). ValueError: no such page or group; nothing changed.

        Returns a row for each affected group: its number, the hashes of its filled pages, the index keys that were in
        no page before, those that are in no page now, and the hashes of the latter.
        """
    def find(
        self, pools: Sequence[int], namespace: int, keys: Sequence[bytes]
    ) -> list[tuple[int, list[int], list[int], list[int]]]:
        """Find each block in the first of ``pools`` that has it in a page whose generation is still current.

        Returns a row for each pool with a hit: its number, positions in ``keys``, pages, and their generations.
        """
    def without(self, keys: Buffer) -> bytes:
        """Return the index keys that no page holds."""
    def filled_pages(self, pool: int) -> list[int]: ...
    def filled_count(self, pool: int) -> int: ...

class LeafPolicy:
    """``p2pkv.store.eviction.ours`` says what it does."""

    def __init__(self, known_max: int) -> None: ...
    def use(self, chain: Sequence[int], now: float) -> None: ...
    def evict(self, count: int, now: float) -> list[int]:
        """As many as there are, if there are fewer."""

    @property
    def known(self) -> int:
        """Keys that are remembered."""

class Store:
    """The DRAM tier's books; see ``p2pkv/store/dram.py`` for what the calls mean. Thread-safe.

    Calls keep the GIL, except ``drop``, ``keys``, ``index_keys`` and ``check_integrity``.
    """

    def __init__(
        self,
        *,
        capacity_bytes: int,
        extent_bytes: int,
        evict: bool,
        ttl_min_s: float,
        ttl_max_s: float,
        leases_max: int,
        leases_per_holder_max: int,
        bytes_per_holder_max: int,
        pinned_bytes_max: int,
        lease_seed: int | None = None,
    ) -> None:
        """Raises ValueError: the sizes do not fit each other."""

    def publish(self, table_fd: int, marks_fd: int, entries: int) -> None:
        """Keep a directory of the arena in these two files, for engines. Before anything is in it. Raises OSError."""

    def direct_reads(self) -> tuple[int, int]:
        """Blocks and bytes that engines have read by the directory, as they say."""

    def open(self, namespace: int, block_bytes: int, slot_bytes: int) -> bool:
        """False: one block is larger than the arena."""

    def drop(self, namespace: int) -> int: ...
    def pin(
        self, namespace: int, keys: Sequence[bytes], ttl_s: float, now: float, holder: int
    ) -> tuple[int, float, float, list[Block | None], int]:
        """The fields of ``p2pkv.store.base.Pinned``."""

    def release(self, lease_id: int, now: float, holder: int | None = None) -> bool: ...
    def expire(self, now: float) -> int: ...
    def reserve(self, namespace: int, key: bytes, now: float) -> Block | int:
        """A block, or why not: 1 exists, 2 busy, 3 no space, 4 invalid."""

    def reserve_all(self, namespace: int, keys: Sequence[bytes], now: float) -> tuple[list[Block], bytes]:
        """The blocks that could be reserved, and for each key a 0, or why not (see :meth:`reserve`)."""

    def commit(self, block: Block, checksum: Buffer, now: float) -> int:
        """0 done, 1 the namespace was dropped, 2 the reservation was over already. ValueError: not 16 bytes."""
    def commit_all(self, blocks: Sequence[Block], checksums: bytes, now: float) -> int:
        """Commit in order, up to a reservation that is over. Return its position, or the number of blocks."""

    def abort(self, block: Block) -> int:
        """As :meth:`commit`."""

    def park(self, block: Block, token: int) -> int:
        """As :meth:`commit`. Tokens from 2**63 on are those of ``p2pkv.store.dram``."""

    def clear(self, token: int) -> int: ...
    def lookup(self, namespace: int, key: bytes) -> Block | None: ...
    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes: ...
    def touch(self, namespace: int, keys: Sequence[bytes], now: float) -> int: ...
    def delete(self, namespace: int, key: bytes) -> bool: ...
    def count(self, namespace: int) -> int: ...
    def keys(self, namespace: int, limit: int) -> list[bytes]: ...
    def hot(self, namespace: int, limit: int, after: bytes) -> list[bytes]: ...
    def count_marks(self, namespace: int, from_key: bytes, most: int, now: float) -> bytes:
        """The key to go on from, or nothing."""
    def cool(self, share: float) -> list[Block]:
        """Of each slot size, until this share of its blocks goes next: those that do so from now on, each told once.

        Whoever copies one to elsewhere without holding it looks afterwards whether it is still here."""

    def room(self, namespace: int) -> tuple[int, int, int]:
        """Of blocks with this namespace's slot size: how many are here, fit without anything having to go, and go next
        by :meth:`choose`."""

    def next(self, namespace: int, most: int) -> tuple[bytes, list[bytes]]:
        """What goes next when all chosen blocks have: packed index keys, and places (8 bytes of the namespace,
        little-endian, and the key)."""

    def choose(self, places: Sequence[bytes]) -> bytes:
        """These go next, behind those chosen before, until they are spared. A byte per place: 1 = so it is."""

    def spare(self, places: Sequence[bytes]) -> bytes:
        """These do not go soon, as if they had been used now, the last one as the earliest. A byte per place: 1 =
        here."""

    def record(self, block: Block) -> bytes:
        """What these books say of a block, for a journal (``store/core/records.hpp``); empty: it is not here."""

    def record_gone(self, namespace: int, key: bytes) -> bytes:
        """That a block was deleted."""

    def records(self) -> bytes:
        """Of all blocks that are here."""

    def restore(self, records: bytes, now: float) -> tuple[int, int]:
        """Put back what records say, into new books with their namespaces open: blocks, and damaged records."""

    def take_events(self) -> tuple[bytes, bytes]:
        """Packed 64-bit index keys, and one tier byte each, oldest first."""

    def take_changes(self) -> tuple[bytes, bytes, bytes] | None:
        """Packed index keys whose last word is GONE, those whose last word is DRAM, and the namespaces of these; None:
        nothing changed."""

    def index_keys(self) -> bytes:
        """Packed 64-bit index keys of all listed blocks."""

    def stats(self) -> dict[str, int]:
        """The fields of ``p2pkv.store.base.StoreStats``."""

    def leased_bytes(self) -> list[tuple[int, int]]:
        """Return each holder of leases, with the bytes under them."""

    def check_integrity(self) -> None:
        """Raises AssertionError: the books disagree."""

    def ignore_leases_for_tests(self, ignore: bool) -> None:
        """From now on a lease does not hold its blocks in their slots: takes rule 1's guard out."""
