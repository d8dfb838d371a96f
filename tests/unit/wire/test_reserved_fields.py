"""Checkpoints of release 1.5.0 have a fifth field, in messages and in kept memory."""

import msgspec

from p2pkv.agent.kept.checkpoints import Saved
from p2pkv.wire.checkpoints import OfferedCheckpoint

ANCHOR, WINDOW, PARTIAL = (bytes([number]) * 32 for number in range(3))


def test_offered_checkpoint_of_the_last_release_is_decoded():
    offered = OfferedCheckpoint(1, ANCHOR, [(2, [WINDOW])], 3)
    encoded = msgspec.msgpack.encode([*msgspec.structs.astuple(offered), [(2, [PARTIAL])]])
    assert msgspec.msgpack.decode(encoded, type=OfferedCheckpoint) == offered


def test_kept_checkpoint_of_the_last_release_is_decoded():
    encoded = msgspec.msgpack.encode([1, ANCHOR, {2: [WINDOW]}, 3, {2: [PARTIAL]}])
    assert msgspec.msgpack.decode(encoded, type=Saved) == Saved(1, ANCHOR, {2: [WINDOW]}, 3)
