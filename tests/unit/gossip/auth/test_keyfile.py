"""Tests of reading, watching and atomically writing key files."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyfile import read, watch, write
from p2pkv.gossip.auth.keyring import Keyring, text_of
from tests.unit.gossip.auth.key_files import BOTH, ONE, ROTATED, A, B


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "keys"


def test_written_file_round_trips_with_mode_0600(path: Path) -> None:
    write(path, BOTH)
    assert read(path) == BOTH and stat.S_IMODE(path.stat().st_mode) == 0o600
    write(path, ROTATED)
    assert read(path) == ROTATED and os.listdir(path.parent) == ["keys"]


@pytest.mark.parametrize("content", [None, b"", b"\xff\xfe", b"not a key\n", b"A" * (keyfile.BYTES_MAX + 1)])
def test_invalid_key_file_error_names_the_path(path: Path, content: bytes | None) -> None:
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigError) as caught:
        read(path)
    assert str(path) in str(caught.value)
    with pytest.raises(ConfigError):
        read(path)


class Watcher:
    def __init__(self, path: Path) -> None:
        self.changes: list[Keyring] = []
        self.keys = watch(path, self.changes.append)

    async def changed(self) -> Keyring | None:
        await self.keys.refresh()
        return self.changes.pop() if self.changes else None


async def test_change_is_reported_once(path: Path) -> None:
    write(path, ONE)
    watched = Watcher(path)
    assert watched.keys.value == ONE and await watched.changed() is None
    write(path, BOTH)
    assert await watched.changed() == BOTH == watched.keys.value
    assert await watched.changed() is None
    write(path, BOTH)  # a new file with the same contents
    assert await watched.changed() is None


async def test_invalid_file_keeps_current_keys_and_logs_once(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    write(path, ONE)
    watched = Watcher(path)
    path.write_text(text_of(BOTH) + "half a k")
    assert await watched.changed() is None and await watched.changed() is None
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    path.unlink()
    assert await watched.changed() is None and watched.keys.value == ONE
    write(path, BOTH)
    assert await watched.changed() == BOTH
    for key in (A, B):
        assert key.secret.hex() not in caplog.text and text_of(Keyring([key])).strip() not in caplog.text


async def test_kubernetes_symlink_swap_is_detected(tmp_path: Path) -> None:
    for name, ring in (("..1", ONE), ("..2", BOTH)):
        (tmp_path / name).mkdir()
        write(tmp_path / name / "keys", ring)
    (tmp_path / "..data").symlink_to("..1")
    (tmp_path / "keys").symlink_to("..data/keys")
    watched = Watcher(tmp_path / "keys")
    assert watched.keys.value == ONE
    (tmp_path / "..new").symlink_to("..2")
    os.replace(tmp_path / "..new", tmp_path / "..data")
    assert await watched.changed() == BOTH


def test_unwritable_path_is_a_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be written"):
        write(tmp_path / "no" / "keys", ONE)
    (tmp_path / "keys").mkdir()
    with pytest.raises(ConfigError, match="cannot be written"):
        write(tmp_path / "keys", ONE)
    assert os.listdir(tmp_path) == ["keys"]


@pytest.mark.parametrize("foreign", [False, True])
def test_write_preserves_owner_group_and_mode(path: Path, foreign: bool) -> None:
    """The agent that reads it may run as another user than the operator who changes it."""
    write(path, ONE)
    path.chmod(0o640)
    if foreign:
        if os.geteuid() != 0:
            pytest.skip("only root can give a file away")
        os.chown(path, 61_001, 61_002)
    before = path.stat()
    write(path, BOTH)
    after = path.stat()
    assert read(path) == BOTH
    assert (after.st_uid, after.st_gid, after.st_mode) == (before.st_uid, before.st_gid, before.st_mode)


def test_write_replaces_symlink_target(path: Path, tmp_path: Path) -> None:
    (tmp_path / "kept").mkdir()
    write(tmp_path / "kept" / "keys", ONE)
    path.symlink_to("kept/keys")
    write(path, BOTH)
    assert path.is_symlink() and read(tmp_path / "kept" / "keys") == BOTH


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_bom_and_crlf_are_accepted(path: Path, encoding: str) -> None:
    path.write_bytes(text_of(BOTH).replace("\n", "\r\n").encode(encoding))
    assert read(path) == BOTH


def test_raw_key_bytes_get_a_base64_hint(tmp_path: Path) -> None:
    (tmp_path / "keys").write_bytes(bytes(range(200, 232)))
    with pytest.raises(ConfigError) as caught:
        keyfile.read(tmp_path / "keys")
    assert "base64 text" in caught.value.hint and "stringData" in caught.value.hint
