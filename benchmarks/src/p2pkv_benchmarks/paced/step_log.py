"""A file to which paced engines append each step that they launch, if their environment names one."""

from __future__ import annotations

import os
import struct
import time
from pathlib import Path
from typing import Final, NamedTuple

VARIABLE: Final = "PACED_STEP_LOG"
_RECORD: Final = struct.Struct("qqqdd")


class Step(NamedTuple):
    """A step's size, the time of its launch, and the CPU time of the engine core's process until then."""

    engine_pid: int
    requests: int
    tokens: int
    at_s: float
    cpu_s: float


def append(requests: int, tokens: int) -> None:
    """Record a step of the calling engine."""
    if path := os.environ.get(VARIABLE):
        with open(path, "ab", buffering=0) as log:
            log.write(_RECORD.pack(os.getpgrp(), requests, tokens, time.monotonic(), time.process_time()))


def read(path: Path) -> list[Step]:
    """Return the recorded steps."""
    return [Step(*fields) for fields in _RECORD.iter_unpack(path.read_bytes())]
