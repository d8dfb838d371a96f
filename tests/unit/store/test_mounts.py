"""Tests that an empty mount point is not mistaken for mounted storage."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv.store import mounts
from p2pkv.store.disk import DiskStore
from p2pkv.store.shared.directory import DirectoryBackend

MIB = 1 << 20
SetTable = Callable[..., None]


@pytest.fixture
def set_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetTable:
    """Replace the mount table or fstab with one that has the root, and ``tmp_path/my disk`` if a type is given."""
    (tmp_path / "my disk").mkdir()

    def write(table: str, kind: str = "", options: str = "rw") -> None:
        entry = f"/dev/b {tmp_path}/my\\040disk {kind} {options} 0 0\n" if kind else ""
        (tmp_path / table).write_text(f"# comment\n/dev/a / ext4 rw 0 0\n{entry}")
        monkeypatch.setattr(mounts, table, str(tmp_path / table))

    write("MOUNTS")
    write("FSTAB")
    return write


def test_a_first_start_is_refused_only_if_fstab_expects_a_mount(tmp_path: Path, set_table: SetTable) -> None:
    path = tmp_path / "my disk" / "kv"
    set_table("FSTAB", "xfs", "nofail")
    for use in DiskStore.check, DiskStore.open:
        with pytest.raises(ConfigError, match="not mounted"):
            use(path, 4 * MIB)
    with pytest.raises(OSError, match="my disk is not mounted"):
        DirectoryBackend(str(path)).write("v1/x", b"", memoryview(b"x"), lambda: True)
    assert not path.exists()
    set_table("FSTAB", "xfs", "noauto")
    DiskStore.open(path, 4 * MIB).close()
    set_table("FSTAB", "xfs")
    with closing(DiskStore.open(path, 4 * MIB)) as disk:  # a directory that is in use already keeps working
        disk.rewrite_journal()
        assert not disk.write_failing


def test_a_volume_of_another_type_is_refused_until_the_operator_accepts_it(tmp_path: Path, set_table: SetTable) -> None:
    path = tmp_path / "my disk"
    set_table("MOUNTS", "nfs4")
    assert not list(DirectoryBackend(str(path), tmp_path).entries())
    set_table("MOUNTS", "ext4")
    with pytest.raises(OSError, match=r"it was nfs4.*create .*/v1/"):
        list(DirectoryBackend(str(path), tmp_path).entries())
    (path / "v1").mkdir()
    assert not list(DirectoryBackend(str(path), tmp_path).entries())


_WITH_REAL_MOUNTS = """
import os, subprocess, sys
from pathlib import Path
import pytest
from p2pkv.errors import ConfigError
from p2pkv.store.disk import DiskStore
from p2pkv.store.shared.directory import DirectoryBackend

state = Path(sys.argv[1])
(mount := state / "mount").mkdir()
subprocess.run(["mount", "-t", "tmpfs", "none", mount], check=True)
disk, shared = DiskStore.open(mount / "disk", 4 << 20, state), DirectoryBackend(str(mount / "shared"), state)
shared.write("v1/x", b"", memoryview(b"x"), lambda: True)
subprocess.run(["umount", "--lazy", mount], check=True)

disk.check_files(), disk.check_files()
assert disk.full and "is not mounted" in disk.backoff.health.writes.last_error
with pytest.raises(ConfigError, match="not mounted"):
    DiskStore.open(mount / "disk", 4 << 20, state)
for each in shared, DirectoryBackend(str(mount / "shared"), state):
    for use in (
        lambda: each.read("v1/x", memoryview(bytearray()), memoryview(bytearray(1))),
        lambda: each.write("v1/x", b"", memoryview(b"x"), lambda: True),
        lambda: each.exists("v1/x"),
        lambda: list(each.entries()),
    ):
        with pytest.raises(OSError, match="is not mounted"):
            use()
assert not os.listdir(mount)

subprocess.run(["mount", "-t", "tmpfs", "none", mount], check=True)
disk.check_files()
assert not disk.full and disk.backoff.health.writes is None and (mount / "disk" / "blocks").exists()
assert shared.write("v1/x", b"", memoryview(b"x"), lambda: True)
"""


def test_storage_that_is_unmounted_is_not_written_until_it_is_back(tmp_path: Path) -> None:
    private = ["unshare", "--map-root-user", "--mount"]
    if subprocess.run(["env", *private, "mount", "-t", "tmpfs", "none", tmp_path], capture_output=True).returncode:
        pytest.skip("NOT TESTED: this user cannot mount in a private namespace")
    subprocess.run([*private, sys.executable, "-c", _WITH_REAL_MOUNTS, tmp_path], check=True)
