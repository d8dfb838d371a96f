"""Several engine threads may decode the first message of a type at the same time."""

from __future__ import annotations

import subprocess
import sys

FIRST_ANSWERS = """
import sys, threading
import msgspec
from p2pkv.wire.codec import Codec, pack
from p2pkv.wire.frame import Frame

sys.setswitchinterval(1e-6)
for _ in range(100):
    inner = msgspec.defstruct("Inner", [("a", "int"), ("b", "list[int]")], array_like=True)
    kind = msgspec.defstruct("Kind", [("one", inner), ("two", "dict[str, int]")], array_like=True)
    codec, body, start = Codec({1: kind}), pack(kind(inner(1, [2]), {"c": 3})), threading.Barrier(6)

    def decode():
        start.wait()
        assert codec.decode(Frame(1, 1, 0, body)).two == {"c": 3}

    threads = [threading.Thread(target=decode) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
"""


def test_threads_may_decode_the_first_message_of_a_kind_together() -> None:
    """Runs in a subprocess, because the failure is a segmentation fault."""
    done = subprocess.run([sys.executable, "-c", FIRST_ANSWERS], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
