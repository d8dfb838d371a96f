"""A minimal engine that works with every client version. Arguments: the sockets of two agents.

Until stdin closes, it puts blocks on the first agent and reads them from the second with both ``get_into`` and
``load``. Each round prints "hit" if all blocks arrived and "miss" otherwise. A wrong byte fails the process.
"""

import hashlib
import mmap
import os
import select
import sys
import time

from p2pkv.client import AgentClient, Layout
from p2pkv.errors import P2PKVError

BYTES, BLOCKS = 65_536, 4
LAYOUT = Layout(model="upgrade", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=BYTES)


def block(key):
    return hashlib.shake_128(key).digest(BYTES)


def main():
    writing, reading = AgentClient(sys.argv[1]), AgentClient(sys.argv[2])
    writer, reader = writing.open(LAYOUT, deadline_ms=10_000), reading.open(LAYOUT, deadline_ms=10_000)
    fd = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
    os.ftruncate(fd, BLOCKS * BYTES)
    slots, region = mmap.mmap(fd, 0), reader.map_region(fd, slots=BLOCKS)

    def one_round():
        keys = [os.urandom(32) for _ in range(2 * BLOCKS)]
        writer.put(keys, [block(key) for key in keys])
        until = time.monotonic() + 0.5
        while reader.match(keys).anywhere < len(keys) and time.monotonic() < until:
            time.sleep(0.01)
        buffers = [bytearray(BYTES) for _ in range(BLOCKS)]
        came = reader.get_into(keys[:BLOCKS], buffers, deadline_ms=2_000)
        job = reader.load(keys[BLOCKS:], region, range(BLOCKS), deadline_ms=2_000)
        (done,) = reading.poll(30_000)
        assert done.job_id == job
        came += done.ok
        buffers += [slots[at * BYTES : (at + 1) * BYTES] for at in range(BLOCKS)]
        assert all(got == block(key) for key, got, ok in zip(keys, buffers, came, strict=True) if ok), "wrong bytes"
        return all(came)

    while not select.select([sys.stdin], [], [], 0.02)[0]:
        try:
            print("hit" if one_round() else "miss", flush=True)
        except P2PKVError:
            print("miss", flush=True)


if __name__ == "__main__":
    main()
