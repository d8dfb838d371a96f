"""A replaced file has its old content until the new one is complete."""

import errno
import os
from unittest.mock import Mock

import pytest

from p2pkv.atomic_files import replace_file


def test_content_is_synced_before_it_becomes_visible(tmp_path):
    path = tmp_path / "state"
    path.write_bytes(b"old")
    seen = []

    def sync(descriptor):
        seen.append((path.read_bytes(), os.fstat(descriptor).st_size))

    replace_file(path, b"newer", sync=sync, mode=0o600)
    assert seen == [(b"old", len(b"newer"))]
    assert path.read_bytes() == b"newer" and path.stat().st_mode & 0o777 == 0o600


def test_failure_keeps_the_old_content_and_does_not_block_the_next_write(tmp_path):
    path = tmp_path / "state"
    path.write_bytes(b"old")
    with pytest.raises(OSError, match="full"):
        replace_file(path, b"much longer", sync=Mock(side_effect=OSError(errno.ENOSPC, "full")))
    assert path.read_bytes() == b"old"
    replace_file(path, b"new", sync=None)
    assert path.read_bytes() == b"new" and list(tmp_path.iterdir()) == [path]
