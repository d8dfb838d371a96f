"""Child process of the stress benchmark that keeps storing new KV blocks in an agent to force evictions.

A block's data is its 32-byte key repeated, and the key is derived from the block's sequence number. A reader therefore
needs only the key to detect a wrong or partly overwritten block.
"""

from __future__ import annotations

import hashlib
import mmap
import sys
import threading
import time
from pathlib import Path
from typing import Final

from p2pkv.client import AgentClient, Cache
from p2pkv.errors import AgentUnavailable, P2PKVError
from p2pkv_benchmarks.harness.agents import layout_of
from p2pkv_benchmarks.harness.child import answer, requests

BLOCK_BYTES: Final = 4 << 10
BATCH: Final = 16
COUNTER_BYTES: Final = 8


def key_of(number: int) -> bytes:
    """Return the key of block ``number``."""
    return hashlib.blake2b(number.to_bytes(8, "little"), digest_size=32).digest()


def block_of(key: bytes) -> bytes:
    """Return the expected contents of the block with this key."""
    return key * (BLOCK_BYTES // len(key))


class Counter:
    """A counter of written KV blocks, shared between processes through an 8-byte memory-mapped file.

    The counter is read and written as one aligned 64-bit word. ``struct.pack_into`` is avoided because it zeroes the
    word before writing, and another process could read that zero.
    """

    def __init__(self, path: Path) -> None:
        if not path.exists():
            path.write_bytes(bytes(COUNTER_BYTES))
        with path.open("r+b") as file:
            self._word = memoryview(mmap.mmap(file.fileno(), COUNTER_BYTES)).cast("Q")

    @property
    def value(self) -> int:
        """The number of blocks that the writer process has stored so far."""
        return self._word[0]

    @value.setter
    def value(self, number: int) -> None:
        self._word[0] = number


class BlockWriter(threading.Thread):
    """A thread that stores KV blocks in an agent at a rate of at most ``per_second`` blocks per second. The rate limit
    can be lifted temporarily for a burst of writes.
    """

    def __init__(self, socket: str, counter: Counter, per_second: float) -> None:
        super().__init__(name="writer")
        self._socket = socket
        self._counter = counter
        self._per_second = per_second
        self._changed = threading.Condition()
        self._written = 0
        self._burst_until = 0
        self._stopping = False

    def burst(self, blocks: int) -> None:
        """Write ``blocks`` more blocks at full speed. Return once they are written or the writer is stopped."""
        with self._changed:
            self._burst_until = self._written + blocks
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._stopping or self._written >= self._burst_until)

    def stop(self) -> None:
        """Stop the writer after the current batch."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()

    def run(self) -> None:
        """Store batches of new blocks in the agent until the writer thread is stopped."""
        with AgentClient(self._socket, name="p2pkv bench writer") as client:
            cache = client.open(layout_of(BLOCK_BYTES, "stress"))
            while not self._stopping:
                began = time.monotonic()
                stored = self._put(cache)
                with self._changed:
                    if stored:
                        self._written += BATCH
                        self._counter.value = self._written
                        self._changed.notify_all()
                    left = began + BATCH / self._per_second - time.monotonic()
                    self._changed.wait_for(self._should_skip_wait, timeout=max(0.0, left))

    def _should_skip_wait(self) -> bool:
        return self._stopping or self._written < self._burst_until

    def _put(self, cache: Cache) -> bool:
        """Store the next batch of KV blocks, and return True on success. Return False if the batch must be retried, for
        example because read leases prevent eviction from the full arena.
        """
        keys = [key_of(number) for number in range(self._written, self._written + BATCH)]
        try:
            return all(cache.put(keys, [block_of(key) for key in keys]))
        except AgentUnavailable:
            time.sleep(0.02)  # the owner was killed and will be replaced
            return False
        except P2PKVError as error:
            print(f"stress writer: {error}", file=sys.stderr, flush=True)
            time.sleep(0.1)
            return False


def main() -> None:
    """Run the block writer process with the arguments ``<socket> <counter file> <blocks per second>``.

    Each line on standard input holds a number of blocks to write at full speed. The process prints a reply when those
    blocks have been written.
    """
    socket, path, per_second = sys.argv[1:]
    writer = BlockWriter(socket, Counter(Path(path)), float(per_second))
    writer.start()
    answer("writing")
    for line in requests():
        writer.burst(int(line))
        answer("written")
    writer.stop()
    writer.join()


if __name__ == "__main__":
    main()
