"""A node's identity: kept over restarts, one process at a time, and never made up from garbage."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.agent.identity import Identity
from p2pkv.errors import ConfigError


def test_the_node_stays_and_the_epoch_grows(tmp_path: Path) -> None:
    state = str(tmp_path / "deep" / "state")
    seen = []
    for _ in range(3):
        with closing(Identity.load(state)) as identity:
            seen.append((identity.node, identity.epoch))
    assert len({node for node, _ in seen}) == 1
    assert [epoch for _, epoch in seen] == [1, 2, 3]


def node_on(machine_id: str | None, state: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """The node that an agent is on a machine with this id; None: without the file."""
    path = state.parent / f"machine-id-{machine_id}"
    if machine_id is not None:
        path.write_text(machine_id + "\n")
    monkeypatch.setattr("p2pkv.agent.identity.MACHINE_ID", path)
    with closing(Identity.load(str(state))) as identity:
        return identity.node


def test_machines_made_from_one_image_are_different_nodes_and_stay_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = node_on("image", tmp_path / "image", monkeypatch)
    for name in "ab":
        shutil.copytree(tmp_path / "image", tmp_path / name)
    nodes = [node_on(name, tmp_path / name, monkeypatch) for name in "ab"]
    assert len({original, *nodes}) == 3
    assert [node_on(name, tmp_path / name, monkeypatch) for name in "ab"] == nodes


def test_the_node_stays_where_either_machine_is_unknown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert len({node_on(each, tmp_path / "state", monkeypatch) for each in (None, "a", "", None, "a")}) == 1


def test_an_identity_in_memory_is_new_each_time_and_leaves_no_trace(tmp_path: Path) -> None:
    os.chdir(tmp_path)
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
def test_a_damaged_file_makes_a_new_node(tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "identity.json").write_bytes(content)
    assert Identity.check(str(tmp_path)) == tmp_path
    (first := Identity.load(str(tmp_path))).close()
    (second := Identity.load(str(tmp_path))).close()
    assert (first.epoch, second.node, second.epoch) == (1, first.node, 2)
    assert caplog.text.count("is damaged") == 1


def test_a_user_without_a_home_keeps_no_identity(tmp_path: Path, monkeypatch, caplog) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    assert Identity.check("") is None and Identity.load("").directory is None
    assert "a new one at each start" in caplog.text


def test_a_place_that_cannot_be_written_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="state directory"):
        Identity.load(str(tmp_path / "file" / "state"))
