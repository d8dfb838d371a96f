"""The findings for shared storage that is full, too large, too slow or read-only."""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.agent.diagnostics.tiers import MISSED_MIN, failing_tiers
from p2pkv.agent.tiers import shared as shared_tier
from p2pkv.cli.ops.status import _reads_text
from p2pkv.store.backoff import ERRORS_IN_A_ROW
from p2pkv.store.shared.directory import DirectoryBackend
from tests.cluster.agents import until
from tests.storage import listing_agent
from tests.storage.listing_agent import Start
from tests.storage.stores import MIB

start = listing_agent.start


def found(agent: Agent, words: str = "") -> list[tuple[str, str]]:
    about = [each for each in agent.diagnostics.node_findings() if "shared storage" in each.text and words in each.text]
    return [(each.name, each.level) for each in about]


def refuse_writes(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Make every directory read-only, and return a function that undoes it."""

    def refuse(*_: object) -> bool:
        raise OSError(errno.EROFS, "Read-only file system")

    write = DirectoryBackend.write
    monkeypatch.setattr(DirectoryBackend, "write", refuse)
    return lambda: monkeypatch.setattr(DirectoryBackend, "write", write)


async def test_a_full_storage_is_reported_until_it_has_room(start: Start, tmp_path: Path) -> None:
    (tmp_path / "foreign").write_bytes(bytes(2 * MIB))
    agent, _ = await start(capacity="1MiB")
    assert found(agent, "has no room") == [("tier-not-written", "warning")]
    (tmp_path / "foreign").unlink()
    await until(lambda: not found(agent))


async def test_more_blocks_than_can_be_announced_are_reported(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    agent, _ = await start()
    assert not found(agent)
    monkeypatch.setattr(shared_tier, "ANNOUNCED_BLOCKS_MAX", 1)
    await until(lambda: found(agent, "more blocks than") == [("shared-storage-failing", "warning")])


async def test_missed_writes_are_reported_by_their_share(start: Start) -> None:
    agent, tier = await start()
    many = MISSED_MIN + 1
    for missed, written, levels in (1, 0, ["warning"]), (1, 1, []), (many, many, ["note"]), (many, 1, ["warning"]):
        tier.demotion.missed_blocks, tier.store.counters.written_blocks = missed, written
        assert found(agent, "too slow") == [("tier-not-written", level) for level in levels]


async def test_missed_writes_are_a_note_while_only_new_prompts_arrive(start: Start) -> None:
    agent, tier = await start()
    tier.demotion.missed_blocks = MISSED_MIN + 1
    agent.plane.misses.add_reported(0, {"new": 1_000})
    assert found(agent, "too slow") == [("tier-not-written", "note")]


async def test_writes_that_waited_for_an_allowance_are_not_blamed_on_speed(start: Start) -> None:
    agent, tier = await start()
    tier.demotion.missed_blocks = tier.demotion.missed_while_paused = 3
    assert found(agent, "allowance") == [("tier-not-written", "warning")] and not found(agent, "too slow")


async def test_corrupt_blocks_are_not_blamed_on_credentials(start: Start) -> None:
    agent, tier = await start()
    tier.store.counters.bad_blocks = 1
    [finding] = [each for each in agent.diagnostics.node_findings() if "corrupt" in each.text]
    assert "another program" in finding.todo


def test_status_does_not_credit_peers_with_reads_from_shared_storage() -> None:
    report = {"got": {"local": 1, "peer": 1}, "shared_storage": True}
    expected = "1 local, 1 from peers or shared storage, 0 not served"
    assert expected in _reads_text(report)


async def test_read_only_storage_is_no_fault_of_a_node_that_only_reads(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse_writes(monkeypatch)
    agent, tier = await start(write="none")
    await until(lambda: tier.store.backoff.errors >= ERRORS_IN_A_ROW)
    assert found(agent) == [("shared-storage-failing", "note")] and not failing_tiers(agent.plane.tiers.lower)


async def test_idle_leader_notices_that_writes_work_again(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    allow_writes = refuse_writes(monkeypatch)
    agent, _ = await start()
    await until(lambda: found(agent) == [("shared-storage-failing", "error")])
    allow_writes()
    await until(lambda: found(agent, "works again"))
    assert not failing_tiers(agent.plane.tiers.lower)


@pytest.mark.parametrize("write", ["none", "all"])
async def test_only_a_writer_renews_what_it_reads(start: Start, monkeypatch: pytest.MonkeyPatch, write: str) -> None:
    class RewrittenDirectory(DirectoryBackend):
        def rewrite(self, *_: object) -> None: ...

    monkeypatch.setattr(shared_tier, "open_backend", lambda url, _: RewrittenDirectory(Path(url)))
    _, tier = await start(write=write)
    assert tier.store.renewals is not None
    assert (tier.demotion._order is None) == (write == "none")
