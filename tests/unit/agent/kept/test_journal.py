"""Journals, and the prompt order and eviction history that they keep."""

import asyncio
import contextlib
import errno
import os
import random
import struct
import zipfile
from pathlib import Path

import msgspec
import pytest

from p2pkv import memfd
from p2pkv.agent.deletions.legacy import Cursor, Logged
from p2pkv.agent.kept import journal as journals
from p2pkv.agent.kept.adoption import LayoutChange
from p2pkv.agent.kept.journal import Journal, UnreadableJournal
from p2pkv.agent.kept.prompts import KeptPromptOrder, Range
from p2pkv.agent.kept.runs import Run
from p2pkv.agent.retention.kept import Change
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import pack_keys
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.eviction import reuse
from p2pkv.store.eviction.reuse import History, ReuseAware, Snapshot
from p2pkv.wire.fields import Delete
from tests.unit.agent.nodes import BLUE


@pytest.fixture
def new_file():
    with contextlib.ExitStack() as exits:

        def create(content=b""):
            exits.callback(os.close, fd := memfd.create("test"))
            os.write(fd, content)
            return fd

        yield create


def journal(fd, kind=list[int]):
    return Journal("test", fd, kind, pytest.fail)


def test_death_during_any_write_leaves_the_old_or_the_new_records(new_file, monkeypatch):
    fd, pwrite, rng, seen, records = new_file(), os.pwrite, random.Random(1), [], []

    def observed(fd, content, offset):
        written = pwrite(fd, content, offset)
        seen.append(journal(fd).read())
        return written

    monkeypatch.setattr(os, "pwrite", observed)
    for number in range(300):
        writer, before = journal(fd), records
        assert writer.read() == records
        if rng.random() < 0.5:
            writer.append(number)
            records = [*records, number]
        else:
            writer.replace(records := [number] * rng.randrange(30))
        assert seen[-2:] == [before, records]


async def test_compaction_bounds_the_file(new_file, monkeypatch):
    monkeypatch.setattr(journals, "SLACK_BYTES", 100)
    writer, latest = journal(fd := new_file()), [0]
    writer.follow(lambda: latest)
    for number in range(1_000):
        latest[0] = number
        writer.append(number)
        await asyncio.sleep(0)
    assert os.fstat(fd).st_size < 400 and journal(fd).read()[-1] == 999


@pytest.mark.parametrize("burst", [1, 60])
async def test_compaction_in_steps_keeps_every_record_readable(new_file, monkeypatch, burst):
    """A burst of 60 records outruns the compaction, which must then finish before the ranges overlap."""
    for name in "SLACK_BYTES", "STEP_BYTES", "TRUNCATE_STEP_BYTES":
        monkeypatch.setattr(journals, name, 64)
    kind, state, pwrite, written, starts = list[tuple[int, int]], dict.fromkeys(range(200), 0), os.pwrite, [], set()
    (writer := journal(fd := new_file(), kind)).follow(lambda: list(state.items()))

    def observed(fd, content, offset):
        assert dict(journal(fd, kind).read()) == state
        written.append(len(content))
        return pwrite(fd, content, offset)

    monkeypatch.setattr(os, "pwrite", observed)
    for number in range(3_000):
        writer.append((number % 200, number))
        state[number % 200] = number
        if number % burst == 0:
            await asyncio.sleep(0)
            assert burst > 1 or (sum(written) < 400 and os.fstat(fd).st_size < 7_000)
            written.clear()
            starts.add(journals.HEADER.unpack(os.pread(fd, journals.HEADER.size, 0))[3])
    writer.close()
    assert len(starts) > 1


def test_every_damaged_byte_is_detected(new_file):
    journal(fd := new_file()).replace([1, 2, 3])
    for at, byte in enumerate(os.pread(fd, 100, 0)):
        os.pwrite(fd, bytes([byte ^ 1]), at)
        with pytest.raises(UnreadableJournal):
            journal(fd).read()
        os.pwrite(fd, bytes([byte]), at)


def test_failed_write_invalidates_the_file(new_file, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOMEM, "no memory")

    problems = []
    (writer := Journal("test", fd := new_file(), list[int], problems.append)).replace([1])
    monkeypatch.setattr(os, "pwrite", fail)
    writer.append(2)
    writer.append(3)
    assert len(problems) == 1
    with pytest.raises(UnreadableJournal):
        journal(fd).read()


def test_prompt_order_is_the_same_with_restarts(new_file):
    files, plain, rng, prompts = (new_file(), new_file()), PromptOrder(), random.Random(1), [[]]
    for _ in range(60):
        kept = KeptPromptOrder([journal(fd, list[Range]) for fd in files])
        for last in (Chain.of(1, each[-1:]) for each in prompts):
            assert kept.complete(last).hashes == plain.complete(last).hashes
        prompts.append(rng.choice(prompts) + [rng.randbytes(16) for _ in range(rng.randint(1, 5))])
        for order in kept, plain:
            order.record(Chain.of(1, prompts[-1]))


def test_prompt_order_in_two_files_of_an_earlier_release_is_resumed(new_file):
    files = (new_file(), new_file())
    prompt = Chain.of(1, [bytes([number]) * 16 for number in range(9)])
    for fd, part in zip(files, (prompt[6:], prompt[:6]), strict=True):
        journal(fd, list[Range]).replace([Range(1, part.hashes, part.keys, part.first, part.predecessor)])
    for _ in range(2):
        kept = KeptPromptOrder([journal(fd, list[Range]) for fd in files])
        assert kept.complete(prompt[-1:]).hashes == prompt.hashes


def decoded(parts):
    return msgspec.msgpack.decode(b"".join(parts), type=Snapshot)


def trained(history):
    """Return a policy that has learned that prompts of 4 blocks return, and those of 20 do not."""
    policy = ReuseAware(100_000, history.append)
    for now in range(400):
        for name, blocks in (2 * now, 4), (2 * now + 1, 20), (2 * max(0, now - 50), 4):
            policy.use(range(100 * name, 100 * name + blocks), now)
        if now == 390:
            history[:] = [decoded(policy.snapshot(now))]
    return policy


def test_restored_policy_keeps_the_learned_order():
    original, restored = trained(history := []), ReuseAware(100_000)
    evicted = original.evict(1_001, 400)
    left = original.evict(100_000, 400)
    restored.restore(history, 400)
    assert restored.leaves.reconcile(pack_keys([*left, 99]), 400) == b"\1" * len(left) + b"\0"
    order = restored.evict(100_000, 400)
    assert sorted(order) == sorted(left) and evicted
    for victims in left, order:
        place = {key: at for at, key in enumerate(victims)}
        assert all(place[key] < place[key - 1] for key in victims if key % 100), "a prompt loses its end first"
        assert place[100 * (2 * 380 + 1)] < place[100 * 2 * 360], "unlike with LRU, the prompt that will return stays"


def test_snapshot_shows_its_start_although_the_policy_is_used_meanwhile(monkeypatch):
    def runs(snapshot):
        """Return each cached run's keys, with its predecessor's keys and its history."""
        found, content = [(b"", None, 0, b"")], snapshot.runs
        while content:
            before, blocks, cached = struct.unpack_from("<III", content)
            found.append((content[48 : 48 + 8 * blocks], found[before][0], cached, content[12:48]))
            content = content[48 + 8 * blocks :]
        return sorted(run for run in found if run[2])

    monkeypatch.setattr(reuse, "SNAPSHOT_STEP_BYTES", 500)
    policy, rng, parts = trained([]), random.Random(1), []
    expected = decoded(policy.snapshot(400))
    for now, part in enumerate(policy.snapshot(400), 400):
        parts.append(part)
        first = 100 * rng.randrange(900)
        policy.use(range(first, first + rng.randrange(1, 30)), now)
        policy.leaves.price(50, now)
        policy.evict(10, now)
    assert runs(decoded(parts)) == runs(expected)
    assert parts.count(b"") > 20


def test_damaged_snapshot_is_rejected_or_harmless():
    policy = ReuseAware(100)
    for chain in [1, 2, 3], [1, 4]:
        policy.use(chain, 0)
    runs = decoded(policy.snapshot(0)).runs
    with pytest.raises(ValueError, match="damaged"):
        ReuseAware(100).restore([Snapshot(0, runs[:-1], b"")], 0)
    for at in range(len(runs)):
        with contextlib.suppress(ValueError):
            (policy := ReuseAware(100)).restore([Snapshot(0, runs[:at] + b"\xff" + runs[at + 1 :], b"")], 0)
            assert len(policy.evict(10, 1)) <= 4


def test_stored_sample_of_format_1_opens(new_file):
    def read(name, kind):
        with zipfile.ZipFile(Path(__file__).with_name("journal-format-1.zip")) as sample:
            return journal(new_file(sample.read(name)), kind).read()

    prompt, policy = Chain.of(BLUE.namespace, [bytes([n]) * 16 for n in range(5)]), ReuseAware(100)
    assert read("run", list[Run]) == [Run(7, 2, {"peer.cell": "default"}, ["1000=blue"], 1, False)]
    assert read("layouts", list[LayoutChange]) == [LayoutChange(BLUE.namespace, BLUE, True), LayoutChange(5, None)]
    assert read("prompts.0", list[Range]) == [Range(BLUE.namespace, prompt.hashes, prompt.keys, 0, None)]
    [(_, lease), ended] = read("retention", list[Change])
    assert (lease.layout, lease.lease_id, lease.hashes, lease.expires_at) == (BLUE, "chat", prompt.hashes, 60)
    assert ended == (2, None)
    policy.restore(read("eviction", list[History]), 10)
    assert list(policy.evict(10, 10)) == prompt.unpacked.tolist()[::-1]
    assert read("deletes", list[Logged | Cursor]) == [Logged(3, Delete(7, [b"k" * 16])), Cursor(9, 3)]
