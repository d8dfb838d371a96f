"""Stub of the C++ extension (sources in ``p2pkv/native``). Lengths are in bytes; digests are 16 bytes each."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import overload

from typing_extensions import Buffer

HASH_IMPLEMENTATION: str

def hash_implementations() -> list[str]:
    """Return the checksum implementations that this CPU can run. The first is ``HASH_IMPLEMENTATION``."""

def checksum_with(implementation: str, src: Buffer, chunk_bytes: int, dst: Buffer | None = None) -> bytes:
    """Hash ``src`` in chunks, and copy it to ``dst`` in the same pass. For tests: it has no guard against SIGBUS."""

def copy(dst: Buffer, src: Buffer) -> bool:
    """Copy without the GIL. Return False on a memory fault (SIGBUS). Raises ValueError if the lengths differ."""

def copy_runs(rows: Buffer) -> bool:
    """Run :func:`copy` for each row of three 64-bit words: destination address, source address and length."""

def address_of(buffer: Buffer) -> int:
    """Return the address of a buffer's first byte. The caller must keep the buffer alive while using the address."""

def memfd_create(name: str, flags: int) -> int:
    """Call memfd_create(2) for :mod:`p2pkv.memfd`. Return the descriptor, or raise OSError."""

def populate(address: int, length: int) -> int:
    """Fault in a range of pages for writing. Return 0 or an errno (EINVAL if the kernel is too old)."""

def interleave(address: int, length: int, nodes: Sequence[int]) -> int:
    """Interleave a range's future pages across NUMA nodes (mbind). Return 0 or an errno."""

def bind_to_nodes(address: int, length: int, nodes: Sequence[int]) -> int:
    """Allocate a range's future pages only on these NUMA nodes (mbind). Return 0 or an errno."""

def collapse(address: int, length: int) -> int:
    """Collapse a range into huge pages (MADV_COLLAPSE), preserving its contents. Return the bytes now in huge pages.

    Blocks without the GIL for a few milliseconds per 64 MiB."""

def never_free(value: object) -> None:
    """Leak a reference to an object, so that its destructor never runs, even at process exit."""

class Mapping:
    """A shared mapping of a file's first ``length`` bytes, unmapped when the last reference or buffer is released.

    It is aligned so that huge pages can be mapped. Child processes do not inherit it. ``page_bytes`` is the file's
    hugetlb page size, or else the system's page size.

    Raises:
        OSError: mmap failed."""

    address: int
    page_bytes: int
    def __init__(self, fd: int, length: int, writable: bool) -> None: ...
    def __len__(self) -> int: ...
    def __buffer__(self, flags: int, /) -> memoryview: ...

class GpuCopier:
    """Copies pages in one direction between host memory and a GPU. ``native/gpu/copier.hpp`` describes the arguments.

    Buffers hold packed 64-bit words."""

    def __init__(
        self,
        is_load: bool,
        functions: Buffer,
        kernel: int,
        thread_blocks: int,
        slots: Buffer,
        batch_bytes: int,
        direct_bytes_min: int,
        buffered_bytes_min: int,
    ) -> None: ...
    def copy(
        self, parts: Buffer, pages: Buffer, blocks: Buffer, address: int, chunk_bytes: int, registered: bytes
    ) -> int:
        """Copy without the GIL, and return the number of batches that used unregistered memory.

        Raises:
            RuntimeError: CUDA reported an error.
            MemoryError: the host cannot back the destination."""

    @staticmethod
    def table_bytes(batch_bytes: int) -> int:
        """Return the size of a slot's tables."""

class JournalFile:
    """The open file of a disk's journal, to which native threads append too. Thread-safe."""

    def switch_to(self, fd: int) -> None:
        """Continue in an empty file, or in none if ``fd`` is -1. The caller may then close the previous one."""

    def append(self, records: bytes | memoryview) -> None:
        """Append all of the records, or none and raise OSError."""

    @property
    def size(self) -> int: ...

class BlockFile:
    """One disk's block file, metadata and journal, as native threads use them. The caller closes ``fd``."""

    def __init__(self, fd: int, metadata: Store, journal: JournalFile) -> None: ...
    def busy_since(self, writing: bool) -> float:
        """Return the monotonic time at which the oldest write or read in flight began, or infinity."""

    def activity(self, writing: bool) -> tuple[int, int, float, float]:
        """Return the fields of ``p2pkv.store.disk_speed.Activity``, for writes or reads."""

    def probe(self, offset: int, pages: memoryview) -> bool:
        """Read into aligned pages without the GIL, and return whether that worked. Nothing is counted or reported."""

    def counters(self) -> tuple[int, int, int, int]:
        """Return the blocks and bytes written, and the blocks and bytes read."""

    def take_moved_bytes(self) -> int:
        """Return the bytes that were written since the last call to move blocks within the disk."""

    def take_results(self) -> list[tuple[int, int]]:
        """Return (operation, errno) for each error since the last call, and errno 0 for each run of successes."""

def find_on_disks(disks: Sequence[BlockFile], blocks: BlockRange) -> bytes:
    """Return a byte per arena block: 1 if one of the disks has a copy."""

def write_to_disks(
    writable: Sequence[BlockFile], disks: Sequence[BlockFile], blocks: BlockRange, memory: memoryview, seconds: float
) -> bytes:
    """Write the blocks that none of ``disks`` has, without the GIL. See ``LowerTier.write_range``."""

class DiskRead:
    """A request to :class:`DiskReaders`. See ``p2pkv.store.tier.RangeRead``."""

    @property
    def checksums(self) -> bytes: ...
    @property
    def first_block_at(self) -> float: ...

class DiskReaders:
    """``threads`` native threads per disk that read blocks into ``memory``. See native/disk/readers.hpp."""

    def __init__(
        self, files: tuple[BlockFile, ...], memory: memoryview, threads: int, report_bytes: int, errors_max: int
    ) -> None: ...
    @property
    def fd(self) -> int:
        """A descriptor that is readable when :meth:`drain` has jobs to report."""

    def drain(self) -> list[int]: ...
    def start(self, job: int, slots: BlockRange, wanted: bytes, usable: bytes, ttl_s: float) -> DiskRead: ...
    def states(self, read: DiskRead) -> bytes: ...
    def cancel(self, read: DiskRead) -> None: ...
    def stop(self, timeout_s: float) -> bool:
        """End the threads. Return False if one is still reading; freeing this object would then wait for it."""

class WriteQueue:
    """The arena blocks that wait to be written to a lower tier. See native/disk/write_queue.hpp."""

    def __len__(self) -> int: ...
    @property
    def tracked(self) -> int: ...
    @property
    def ready(self) -> int: ...
    def add(self, blocks: BlockRange, priority: int = 0) -> None: ...
    def candidates(self, priority: int, most: int, newest: bool) -> BlockRange: ...
    def schedule(self, blocks: BlockRange, priority: int) -> None: ...
    def unschedule(self) -> None: ...
    def dismiss(self, blocks: BlockRange, is_loss: bool) -> None: ...
    def cancel(self, blocks: BlockRange) -> None: ...
    def clear(self) -> None: ...
    def next_block_bytes(self) -> int:
        """Return the size of the next block to write, or 0 if there is none."""

    def take(self, most: int) -> BlockRange: ...
    def finish(self, blocks: BlockRange, follow_ups: bytes) -> None: ...
    def sweep(self) -> None: ...
    def take_lost(self) -> list[tuple[BlockRange, int]]:
        """Return the blocks that were found evicted or moved before their write, with their priority."""

class Workers:
    """A thread pool that copies and checksums memory. ``fd`` becomes readable when :meth:`drain` has results."""

    fd: int
    def __init__(self, threads: int) -> None: ...
    def submit_blocks(
        self,
        job: int,
        work: int,
        to: Buffer,
        source: Buffer,
        length: int,
        to_base: int,
        source_base: int,
        deadline_s: float,
    ) -> None:
        """Queue a job for blocks at packed 64-bit offsets. ``work`` is 0 to copy, 1 to copy and hash, or 2 to hash.

        The memory must stay valid until the job is drained. Writing stops ``deadline_s`` seconds from now (checked
        every 256 KiB); a negative value means no deadline."""

    def verify(
        self,
        job: int,
        store: Store,
        arena: int,
        blocks: BlockRange,
        places: Buffer,
        checksums: bytes,
        deadline_s: float,
    ) -> None:
        """Queue a job that verifies blocks received into reserved slots, and commits those whose checksums match.

        Verified blocks are also copied to their addresses in ``places``, as in :meth:`IoEngine.receive`."""

    def drain(self) -> list[tuple[int, bytes, bytes, bytes]]:
        """Return (job, one success byte per item, digests, statuses) for every finished job.

        Only verification jobs have statuses; their success byte means that the block was also copied to its address."""

    def stop(self) -> None: ...

class IoEngine:
    """A thread that receives blocks from sockets into memory. ``fd`` becomes readable when :meth:`drain` has events.

    The caller must keep a job's socket and memory alive, and use neither, until the job's final event.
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
        blocks: BlockRange,
        places: Buffer,
        deadline_s: float,
        progress_bytes: int,
    ) -> bool:
        """Send ``request`` and receive the GOT response into reserved slots. Return False if too many jobs are active.

        Blocks whose checksums match are committed to ``store`` and copied to their addresses in ``places``, which is
        empty or has one entry per block (0 for no copy)."""

    def cancel(self, job: int) -> None: ...
    def drain(self) -> list[tuple[int, bool, int, int, bytes, bytes, int, float, bytes]]:
        """Return the pending transfer events in order.

        Each is (job, final, code, first block, statuses, 1 per block copied to its address, payload bytes so far,
        seconds to the first response byte, detail)."""

    def stop(self) -> None:
        """Cancel all transfers and join the I/O thread."""

def finish_loads() -> None:
    """Order this thread's earlier reads of memory before its next reading of the clock."""

class DirectoryReader:
    """Copies blocks from an arena by looking them up in its directory (``native/directory_reader.hpp``). Thread-safe.

    ``unchecked`` skips the check that a block was not evicted during the copy. For tests.

    Raises:
        ValueError: the buffers are not a block directory of this version."""

    def __init__(self, table: Buffer, marks: Buffer, arena: Buffer, unchecked: bool = False) -> None: ...
    def copy_local(self, namespace: int, keys: object, buffers: object, block_bytes: int) -> list[bool] | None:
        """Copy each block that is in the arena into its buffer. Return, per key, whether the block was copied.

        Return None without copying unless ``keys`` is a list of bytes and ``buffers`` is an equally long list of
        writable buffers of ``block_bytes`` each.
        """

class Server:
    """Threads that serve peers' GET requests from the arena. ``fd`` becomes readable when :meth:`drain` has entries.

    ``arena_fd`` and the mapping at ``arena_base_address`` must stay valid until :meth:`stop` has returned.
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
        """Start the server. Above ``bytes_per_s`` of responses, readers get a "busy" error; 0 means no limit."""

    def may_send(self, bytes: int) -> bool:
        """Charge ``bytes`` to the bandwidth limit, and return whether they may be sent now. Thread-safe."""

    def add(self, fd: int, node: int) -> bool:
        """Serve a connected, non-blocking socket. The server takes ownership of the descriptor.

        Return False and close it if the server is stopped, or at its connection limit (the peer then gets "busy")."""

    def drain(self) -> list[tuple[int, str]]:
        """Return (node, description) of recent protocol errors by peers, for logging. At most 256 are kept."""

    def stop(self) -> None:
        """Close all connections, release their leases, and join the server's threads."""

class Block:
    """A block's occupancy of one slot, from reservation until the slot is reused. Owned by the store, and read-only.

    Compared and hashed by identity: a block has one Python object as long as it is referenced. Other threads may change
    ``state``, ``pins`` and ``used_at`` at any time.
    """

    @property
    def namespace(self) -> int: ...
    @property
    def key(self) -> bytes: ...
    @property
    def offset(self) -> int:
        """The block's byte offset in the arena."""
    @property
    def length(self) -> int:
        """The block's length in bytes."""
    @property
    def generation(self) -> int:
        """A number that is never repeated in this arena, so (offset, generation) identifies the data."""
    @property
    def used_at(self) -> float:
        """When the block was last reserved, committed, pinned or touched, in seconds on the caller's clock."""
    @property
    def verified(self) -> bool:
        """False for an adopted block until its bytes have been found to match its checksum."""
    def is_intact(self) -> bool:
        """Return whether the block is live and verified. True after a read of its slot validates that read."""
    @property
    def uses(self) -> int:
        """The number of reads and duplicate puts of the block since it was committed, capped at 255."""
    @property
    def state(self) -> int:
        """A value of ``p2pkv.store.base.BlockState``."""
    @property
    def pins(self) -> int:
        """The number of pins on the block. A key listed twice in one lease counts twice."""
    @property
    def checksum(self) -> bytes:
        """The 16-byte xxh3_128 checksum of the block's bytes; empty until the block is committed."""

class BlockRange:
    """An immutable sequence of blocks of one namespace. An entry without a block is a *hole*.

    It keeps the blocks' metadata alive, but not their slots. Packed results have one element per entry, which is zero
    for a hole. Indexing and iteration create an object per block, so they are for rare paths. So is construction
    from blocks: freeing such a range needs the GIL.
    """

    def __init__(self, entries: Iterable[Block | None] = ()) -> None: ...
    @staticmethod
    def join(ranges: Iterable[BlockRange]) -> BlockRange:
        """Concatenate ranges. Raises ValueError if their namespaces differ."""
    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[Block | None]: ...
    @overload
    def __getitem__(self, index: int, /) -> Block | None: ...
    @overload
    def __getitem__(self, index: slice, /) -> BlockRange: ...
    def select(self, flags: Buffer) -> BlockRange:
        """Return the entries whose flag byte is not zero."""
    def compact(self) -> BlockRange:
        """Return the range without its holes."""
    @property
    def count(self) -> int:
        """The number of entries that are not holes."""
    @property
    def namespace(self) -> int:
        """The blocks' namespace, or 0 if there is no block."""
    @property
    def block_bytes(self) -> int:
        """The length of each block, or 0 if there is no block."""
    @property
    def found(self) -> bytes:
        """A byte per entry: 1 for a block."""
    def offsets(self, base: int = 0) -> bytes:
        """Return ``base`` plus each block's offset, in 64 bits. A hole has ``p2pkv.store.base.NO_OFFSET``."""
    def checksums(self) -> bytes: ...
    def index_keys(self) -> bytes: ...
    def hashes(self) -> list[bytes]: ...
    def in_state(self, state: int) -> bytes:
        """Return a byte per entry: 1 if the block now has this ``p2pkv.store.base.BlockState``."""
    def used(self) -> bytes:
        """Return a byte per entry: 1 if the block was used since it was committed."""

def select_keys(keys: Buffer, flags: Buffer) -> bytes:
    """Return the packed 64-bit keys whose flag byte is not zero."""

def group_keys(keys: Buffer, labels: Buffer) -> dict[int, bytes]:
    """Group packed 64-bit keys by their packed 64-bit labels, keeping their order."""

def invalidate_pages(generations: Buffer, pages: Sequence[int]) -> None:
    """Set the 64-bit generations of pages to 0, ahead of all later writes. An unknown page raises IndexError first."""

def invalidate_all_pages(generations: Buffer) -> None:
    """Run :func:`invalidate_pages` for all pages."""

def check_pages(generations: Buffer, pages: Sequence[int], expected: Sequence[int]) -> bytes:
    """Return a byte per page: whether it has the expected generation after all earlier reads. Raises IndexError."""

class PageTable:
    """Maps blocks to the KV pages of this node's engines (``native/page_table.hpp``). Not thread-safe.

    Its length is the number of distinct blocks. Index keys are packed, 8 bytes each.
    """

    def __init__(self) -> None: ...
    def __len__(self) -> int: ...
    def add_pool(self, namespaces: Sequence[int], generations: Buffer) -> int:
        """Add an empty pool, and return its number. ``generations`` has 8 bytes per page, and is held until removal."""
    def remove_pool(self, pool: int) -> None:
        """Remove a pool; its number may be reused. Raises ValueError if it still has filled pages."""
    def apply(
        self, pool: int, emptied: Buffer, pages: Buffer, generations: Buffer, groups: Buffer, keys: Sequence[bytes]
    ) -> list[tuple[int, list[bytes], bytes, bytes, list[bytes]]]:
        """Empty pages, then fill pages (``wire.pages.UpdatePages``). An invalid update raises ValueError first.

        Return a row for each affected group: its number, the hashes of its filled pages, the index keys that were in
        no page before, the index keys that are in no page now, and the hashes of the latter.
        """
    def find(
        self, pools: Sequence[int], namespace: int, keys: Sequence[bytes]
    ) -> list[tuple[int, list[int], list[int], list[int]]]:
        """Find each block in the first of ``pools`` that has it in a page whose generation is still current.

        Returns a row for each pool with a hit: its number, positions in ``keys``, pages, and their generations.
        """
    def without(self, keys: Buffer) -> bytes:
        """Return the index keys that no page holds."""
    def contents(self, pool: int, pages: Sequence[int]) -> list[list[bytes]]:
        """Return the block hashes in those of the pages that are filled, in a list for each group."""
    def filled_pages(self, pool: int) -> list[int]: ...
    def filled_count(self, pool: int) -> int: ...

_Usage = tuple[int, int, int, int, float, float, bool]

class LeafPolicy:
    """The native implementation of the reuse-aware eviction policy, ``p2pkv.store.eviction.reuse``. Keys are packed."""

    def __init__(self, known_max: int) -> None: ...
    def use(self, chain: Buffer, now: float) -> None: ...
    def evict(self, count: int, now: float) -> bytes:
        """Remove and return ``count`` victims, or all cached blocks if there are fewer."""

    def begin_snapshot(self) -> None:
        """Start a snapshot of the cached blocks' history as of now. The policy may be used while it is read."""

    def read_snapshot(self, size: int) -> bytes | None:
        """Return roughly the next ``size`` bytes of the snapshot, which may be none, or None after its end."""

    def restore(self, snapshot: bytes, observations: bytes, now: float) -> None:
        """Load a snapshot and :meth:`observations` into an empty policy. After a ValueError, discard it."""

    def reconcile(self, stored: bytes, now: float) -> bytes:
        """Cut each prompt after its last block among the packed keys. Return a byte per key: 1 if it is cached."""

    def protect(self, chain: Buffer, until: float, now: float) -> int:
        """Until a time, evict a chain's stored prefix only after all other blocks. Return the prefix's length."""

    def set_anchor(self, key: int, is_anchor: bool) -> None:
        """Set whether evicting a block also evicts the blocks since the previous anchor, even beyond the count."""

    def follow_lru(self, follow: bool) -> None:
        """Evict in LRU order instead of the learned order, or stop doing so."""

    def cached_prefix(self, chain: Buffer) -> int:
        """Return the number of leading blocks of a chain that the policy considers cached."""

    def shared_prefix(self, chain: Buffer) -> int:
        """Return the number of leading blocks of a chain that other cached conversations continue."""

    def watch_queue(self, tracked: TrackedBlocks) -> None:
        """Count evicted blocks among the next victims for as long as the store has them."""

    def price(self, count: int, now: float, skipped: int = 0) -> float:
        """Return the mean value of ``count`` victims after the next ``skipped``, in expected reuses per second."""

    def next_victims(self, count: int, most: int, now: float) -> list[tuple[bytes, list[_Usage], int, float, bool]]:
        """Return up to ``most`` prompts with blocks among the next ``count`` victims, as the fields of a ``Victim``."""

    def value(self, usage: _Usage) -> float:
        """Return the value of blocks with this history."""

    def observations(self) -> bytes:
        """Return this cache's reuse counts, as records of 12 bytes."""

    def grow(self, last: int, keys: Buffer, usage: _Usage, now: float) -> bool:
        """Cache new blocks after the block ``last``. Return False if that takes :meth:`adopt` with the whole chain."""

    def adopt(self, chain: Buffer, usage: Sequence[_Usage], now: float) -> None:
        """Cache a chain with the history that it had in another cache. Raise ValueError if the history is invalid."""

    def release(self, chain: Buffer, first: int, now: float) -> None:
        """Stop caching the blocks of a chain from position ``first``, because another cache keeps them."""

    @property
    def cached(self) -> int:
        """The number of blocks that the policy considers cached."""

    @property
    def known(self) -> int:
        """The number of keys in the policy's history."""

class ShadowCaches:
    """Two small simulated caches that compare the learned eviction order with LRU."""

    def __init__(self, capacity: int, known_max: int) -> None: ...
    def use(self, chain: Buffer, now: float) -> None: ...
    def shrink(self, cached: int, now: float) -> None:
        """Shrink both caches to match a real cache that now holds ``cached`` blocks."""

    @property
    def lead(self) -> float:
        """The recent hits of the learned order minus those of LRU, in blocks."""

def sample_blocks(keys: Buffer, start: int, slot_bytes: int, stride_bytes: int) -> tuple[int, bytes]:
    """Sample packed index keys. Return the number of sampled blocks before ``start``, and all of them, packed."""

class ScaledCaches:
    """The simulated caches of the capacity curve, documented in ``native/scaled_caches.hpp``."""

    def __init__(self, stride_bytes: int) -> None: ...
    def add(self, lookups: Sequence[tuple[float, int, int, int, int, bytes]], offset_s: float) -> bool: ...
    def advance(
        self, until: float, capacities_bytes: Sequence[float], budget_s: float
    ) -> tuple[float, float, float, float, float, list[list[float]], list[bool]]: ...
    def clear(self) -> None: ...

class TrackedBlocks:
    """The eviction advisor's table of blocks, documented in ``store/core/tracked_blocks.hpp``. Keys are packed."""

    kept: int
    expected: int
    rejected: int
    latest_awaited: int
    def __init__(self, store: Store) -> None: ...
    def track(self, namespace: int, hashes: Sequence[bytes], keys: Buffer, until: float) -> int: ...
    def recall(self, keys: Buffer) -> None: ...
    def set_knows_protection(self, knows: bool) -> None: ...
    def forget(self, keys: Buffer) -> None: ...
    def forget_retired(self, policy: LeafPolicy, most: int, now: float) -> int: ...
    def on_stored(self, keys: Buffer) -> None: ...
    def expire(self, now: float) -> None: ...
    def queue_untracked(self, namespace: int, count: int, colder_than: int | None = None) -> int: ...
    def queue_victims(self, keys: Buffer, now: float) -> int: ...
    def keeps(self, keys: Buffer) -> bytes: ...
    def is_kept(self, key: int) -> bool: ...
    def is_rejected(self, key: int) -> bool: ...
    def hashes(self, keys: Buffer) -> tuple[int, list[bytes]]: ...
    def begin_restore(self, policy: LeafPolicy, namespaces: Sequence[int], now: float) -> None: ...
    def restore(self, count: int) -> bool: ...

_Mover = Callable[[list[tuple[Block, Block]]], None]

class Store:
    """The C++ block metadata store of the DRAM and disk tiers. Thread-safe. See ``p2pkv/store/dram.py`` for details.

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
        """Create an empty store. Raises ValueError if the capacity and extent size are inconsistent."""

    def publish(self, table_fd: int, marks_fd: int, entries: int) -> None:
        """Maintain a block directory for engines in these two files. Call this on an empty store. Raises OSError."""

    def adopt(self, table_fd: int, run: int, keep_directory: bool, now: float) -> tuple[int, int, list[int]]:
        """Restore the open namespaces' blocks from a slot table, and maintain it; see ``p2pkv.store.slot_table``.

        Return the numbers of adopted and deleted blocks, and the first run of each fence. Raises OSError, or ValueError
        if the table is unreadable."""

    def lift_fence(self, since: int, except_offsets: Sequence[int]) -> None:
        """Allow the reuse of the slots that the earlier runs from ``since`` on were using, with exceptions."""

    def fenced_slots(self) -> int: ...
    def prepare_exit(self) -> None: ...
    def unverified(self, namespace: int, keys: Sequence[bytes]) -> BlockRange: ...
    def unverified_blocks(self) -> int: ...
    def corrupt_blocks(self) -> int: ...
    def verify_range(self, arena: int, blocks: BlockRange) -> bytes:
        """Hash the unverified blocks without the GIL, and delete corrupt ones. Return a byte per entry: 1 if verified.

        ``arena`` is the base address."""

    def verify_next(self, arena: int, bytes_wanted: int) -> bool:
        """Verify the most recently used of the unverified blocks. Return False if none was left."""

    def direct_reads(self) -> tuple[int, int]:
        """Return the blocks and bytes that engines report having read directly through the directory."""

    def open(self, namespace: int, block_bytes: int, slot_bytes: int) -> bool:
        """Open a namespace. Return False if a single slot would be larger than the arena."""

    def drop(self, namespace: int) -> int: ...
    def release(self, lease_id: int, now: float, holder: int | None = None) -> bool: ...
    def expire(self, now: float) -> int: ...
    def commit_move(self, block: Block, copy: Block) -> bool:
        """Replace a block with its copy. Return False, and free the copy, if the block was removed meanwhile."""

    def pin_range(
        self, namespace: int, keys: Sequence[bytes], ttl_s: float, now: float, holder: int, verified_only: bool = False
    ) -> tuple[int, float, float, BlockRange, int]:
        """Lease blocks, and return the fields of ``p2pkv.store.base.PinnedRange``."""

    def share(self, lease_id: int, ttl_s: float, now: float, holder: int) -> int: ...
    def reserve_range(
        self, namespace: int, keys: Sequence[bytes], now: float, mover: _Mover | None = None
    ) -> tuple[BlockRange, bytes]:
        """Reserve a slot per key. Return the slots, and a ``p2pkv.types.Status`` byte per key.

        If retained blocks are in the way, ``mover`` receives them, each with a reservation. It must copy their bytes,
        and end each reservation with :meth:`commit_move` or :meth:`abort_range`."""

    def commit_range(self, slots: BlockRange, checksums: Buffer, now: float) -> bytes:
        """Commit reservations. Return a byte per entry: 1 if stored, 2 if its reservation had already ended, else 0."""

    def abort_range(self, slots: BlockRange) -> int: ...
    def park_range(self, slots: BlockRange, token: int) -> int:
        """Quarantine the open reservations. Tokens from 2**63 upward are reserved for ``p2pkv.store.dram``."""

    def lookup_range(self, namespace: int, keys: Sequence[bytes]) -> BlockRange: ...
    def delete_range(self, namespace: int, keys: Sequence[bytes]) -> bytes: ...
    def clear(self, token: int) -> int: ...
    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes: ...
    def touch(self, namespace: int, keys: Sequence[bytes], now: float) -> int: ...
    def count(self, namespace: int) -> int: ...
    def keys(self, namespace: int, limit: int) -> list[bytes]: ...
    def page_after(self, namespace: int, previous: BlockRange, limit: int) -> BlockRange: ...
    def hot(self, namespace: int, limit: int, after: bytes) -> list[bytes]: ...
    def count_marks(self, namespace: int, from_key: bytes, most: int, now: float) -> bytes:
        """Apply engines' direct reads to the LRU order. Return the key to resume from, which is empty at the end."""
    def room(self, namespace: int) -> tuple[int, int, int]:
        """Return the stored blocks, free slots and queued victims of this namespace's slot size."""

    def next(self, namespace: int, most: int, queued: bool = False) -> tuple[bytes, list[bytes]]:
        """Return the next victims, as packed index keys and as store ids. Those that are chosen or not
        needed are included only if ``queued`` is true.

        A store id (*place*) is the namespace as 8 little-endian bytes, followed by the block hash."""

    def evictable(self, namespace: int, most: int) -> BlockRange:
        """Return up to ``most`` of a namespace's blocks that are not pinned, retained or protected, coldest first."""

    def deferred(self, namespace: int, most: int) -> BlockRange:
        """Return up to ``most`` of the protected blocks that :meth:`evictable` has left out, coldest first."""

    def protect(self, keys: Buffer, ttl_s: float, now: float) -> int:
        """Evict the blocks with these packed index keys last, even if stored later. Return how many were accepted."""

    def cool_ranges(self, share: float) -> list[BlockRange]:
        """Mark the ``share`` of each slot size's blocks that is next in eviction order as cold; return the new ones.

        The blocks are not pinned, so a caller that copies one must check afterwards that it is still stored."""

    def lru_moves(self, namespace: int) -> int:
        """Return how often a block of this namespace's slot size has become the most recently used."""

    def touch_behind(self, namespace: int, keys: Sequence[bytes], predecessor: bytes, now: float) -> bool:
        """Move a prompt's continuation directly behind its predecessor in the LRU order, its last block coldest.

        Return False, and change nothing, if the caller must touch the whole prompt instead."""

    def spare(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Do what :meth:`spare_needed` does, after removing all reasons but that of GPU pages."""

    def spare_needed(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Move the needed blocks to the most recently used end, in reverse order, even if they are chosen.

        Return a byte per key: 1 if the block was moved."""

    def add_reasons(self, namespace: int, keys: Sequence[bytes], reasons: int) -> None:
        """Record where else blocks are kept, unless they are retained. A block with a reason is evicted first."""

    def remove_reasons(self, namespace: int, keys: Sequence[bytes], reasons: int) -> None:
        """Remove reasons. A block that loses its last one becomes the most recently used, in reverse key order."""

    def clear_reasons(self, reasons: int) -> None:
        """Remove reasons from all blocks."""

    def reasons(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return a byte per key: its reasons, or 0 if the block is not stored."""

    def reused(self, namespace: int, keys: Sequence[bytes], now: float) -> bytes:
        """Return a byte per key: 1 if the block was read since it was stored, also directly by an engine."""

    def needed(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return a byte per key: 1 if the block is stored, has no reason, and is not retired."""

    def owned(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return the result of :meth:`needed`, with 1 also for blocks whose only reason is a GPU page."""

    def retain(self, namespace: int, keys: Sequence[bytes], retained: bool) -> bytes:
        """Exempt blocks from eviction, or end the exemption. Return a byte per key: 1 if the block is stored."""

    def spare_unevictable(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return a byte per key: 1 if its block is retained or pinned. Mark retained ones as most recently used."""

    def set_retired(self, namespace: int, retired: bool) -> bool:
        """Set whether a namespace's blocks are evicted first. If this returns True, :meth:`spare` all of them."""

    def is_retired(self, namespace: int) -> bool: ...
    def unneeded_bytes(self) -> int: ...
    def evicted_needed_bytes(self) -> int: ...
    def choose(self, namespace: int, keys: Sequence[bytes], *, waive: bool = False) -> bytes:
        """Queue blocks to be evicted first, in order, unless spared later. Return a byte per block: 1 if queued.

        With ``waive``, protected blocks lose their protection while they are queued.
        """

    def choose_ahead(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue blocks to be evicted before those that are queued already, from the last one, unless spared later."""

    def record_range(self, blocks: BlockRange) -> bytes:
        """Return the journal records (``store/core/records.hpp``) of the stored blocks, with tentative marks too."""

    def record_gone_range(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return the journal records for the deletion of blocks."""

    def resist_scans(self, returned_bytes_max: int) -> None:
        """Exempt returned blocks from eviction while they fit into an adaptive share of at most this size."""

    def mark_returned(self, namespace: int, keys: Sequence[bytes], now: float, *, tentative: bool = False) -> bytes:
        """Mark blocks as belonging to a prompt that was requested again. Return journal records for confirmations.

        ``tentative`` blocks never displace the other returned ones. Only :meth:`record_range` saves their marks.
        """

    def forget_victims(self, keys: bytes) -> None:
        """Keep the next commit of the evicted blocks with these packed index keys from adapting the returned share."""

    def records(self) -> bytes:
        """Return the journal records of all stored blocks."""

    def restore(self, records: bytes, now: float) -> tuple[int, int]:
        """Rebuild an empty store from journal records. Return the numbers of restored blocks and of damaged records.

        The namespaces must be open already."""

    def take_events(self) -> tuple[bytes, bytes]:
        """Drain the event queue. Return packed 64-bit index keys and one tier byte per key, oldest first."""

    def take_changes(self) -> tuple[bytes, bytes, bytes] | None:
        """Drain the event queue, keeping each key's latest state. Return None if nothing changed.

        Otherwise return the packed index keys that are now GONE, those now in DRAM, and the latter's namespaces."""

    def index_keys(self) -> bytes:
        """Return the packed 64-bit index keys of all stored blocks."""

    def stats(self) -> dict[str, int]:
        """Return the fields of ``p2pkv.store.base.StoreStats``."""

    def leased_bytes(self) -> list[tuple[int, int]]:
        """Return (holder, leased bytes) for each holder of leases."""

    def check_integrity(self) -> None:
        """Raise AssertionError if the store's metadata is inconsistent."""

    def ignore_leases_for_tests(self, ignore: bool) -> None:
        """Let leased blocks be evicted, so that tests can check that they detect the missing guard."""
