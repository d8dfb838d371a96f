"""Describes the blocks of a NIXL read one by one."""

from array import array
from collections.abc import Sequence
from typing import NamedTuple

from p2pkv.transport.nixl.reads import ReadBlocks


class ReadRange(NamedTuple):
    remote_offset: int
    local_offset: int
    length: int


def words(*numbers: int) -> bytes:
    return array("Q", numbers).tobytes()


def packed(runs: Sequence[ReadRange]) -> ReadBlocks:
    remote, local, lengths = zip(*runs, strict=True)
    [length] = set(lengths)
    return ReadBlocks(words(*remote), words(*local), length)
