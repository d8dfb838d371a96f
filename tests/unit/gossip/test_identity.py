"""Tests of the node identity: persistence across restarts, locking, cloned machines and corrupt files."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv.gossip.identity import Identity


def test_restart_keeps_node_id_and_increments_epoch(tmp_path: Path) -> None:
    state = str(tmp_path / "deep" / "state")
    seen = []
    for _ in range(3):
        with closing(Identity.load(state)) as identity:
            seen.append((identity.node, identity.epoch))
    assert len({node for node, _ in seen}) == 1
    assert [epoch for _, epoch in seen] == [1, 2, 3]


def node_on(machine_id: str | None, state: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Return the node id that an agent gets on a machine with this machine id, or without one if it is None."""
    path = state.parent / f"machine-id-{machine_id}"
    if machine_id is not None:
        path.write_text(machine_id + "\n")
    monkeypatch.setattr("p2pkv.gossip.identity.MACHINE_ID", path)
    with closing(Identity.load(str(state))) as identity:
        return identity.node


def test_cloned_machines_get_distinct_stable_ids(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original = node_on("image", tmp_path / "image", monkeypatch)
    for name in "ab":
        shutil.copytree(tmp_path / "image", tmp_path / name)
    nodes = [node_on(name, tmp_path / name, monkeypatch) for name in "ab"]
    assert len({original, *nodes}) == 3
    assert [node_on(name, tmp_path / name, monkeypatch) for name in "ab"] == nodes


def test_node_id_is_kept_when_machine_id_is_unknown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert len({node_on(each, tmp_path / "state", monkeypatch) for each in (None, "a", "", None, "a")}) == 1


def test_in_memory_identity_is_not_persisted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    nodes = {Identity.load(":memory:").node for _ in range(50)}
    assert len(nodes) == 50 and 0 not in nodes
    assert list(tmp_path.iterdir()) == []


def test_two_agents_cannot_be_the_same_node(tmp_path: Path) -> None:
    first = Identity.load(str(tmp_path))
    with pytest.raises(ConfigError, match="another agent"):
        Identity.load(str(tmp_path))
    first.close()
    first.close()
    with closing(Identity.load(str(tmp_path))) as second:
        assert second.node == first.node


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"null",
        b"[]",
        b'{"node": 1, "epoch": 1}',
        b'{"node": "xyz", "epoch": 1}',
        b'{"node": "0", "epoch": 1}',
        b'{"node": "-1", "epoch": 1}',
        b'{"node": "11112222333344445", "epoch": 1}',
        b'{"node": "1"}',
        b"\xff\xfe",
    ],
)
def test_corrupt_file_generates_new_node_id(tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "identity.json").write_bytes(content)
    assert Identity.check(str(tmp_path)) == tmp_path
    (first := Identity.load(str(tmp_path))).close()
    (second := Identity.load(str(tmp_path))).close()
    assert (first.epoch, second.node, second.epoch) == (1, first.node, 2)
    assert caplog.text.count("is corrupt") == 1


def test_unwritable_default_directory_disables_persistence(tmp_path: Path, monkeypatch, caplog) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    assert Identity.check("") is None and Identity.load("").directory is None
    assert "a new id at every start" in caplog.text


def test_unwritable_state_dir_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="state directory"):
        Identity.load(str(tmp_path / "file" / "state"))
