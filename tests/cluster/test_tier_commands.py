"""Tests for the effects and output of operator commands on the disk and shared storage tiers."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.errors import LayoutMismatch, P2PKVError
from p2pkv.index.key_recipe import LMCACHE, KeyRecipe
from p2pkv.store.disk import DiskStore
from p2pkv.store.shared.blocks import object_name
from p2pkv.store.shared.layouts import stored_layouts
from tests.cluster.admin_api import OPERATOR, ask, drained
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible, wait_for_holder
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.commands import command
from tests.cluster.tiers import findings, objects, restart
from tests.storage.servers import RedisServer
from tests.storage.stores import open_store

pytestmark = [pytest.mark.cluster]

SIZE = 1 << 20
LAYOUT = make_layout(SIZE)


@pytest.fixture
def admin(tmp_path: Path) -> dict[str, object]:
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\n")
    return {"http.tokens": tmp_path / "tokens"}


@pytest.fixture
def disk(tmp_path: Path, admin: dict[str, object]) -> dict[str, object]:
    return admin | {"disk.path": tmp_path / "disk", "disk.capacity": "256MiB", "disk.write": "through"}


@pytest.fixture
def storage(tmp_path: Path) -> Path:
    (tmp_path / "mount" / "kv").mkdir(parents=True)
    return tmp_path / "mount" / "kv"


@pytest.fixture
def shared(storage: Path, admin: dict[str, object]) -> dict[str, object]:
    return admin | {"shared.url": storage, "shared.write": "through"}


def store(agent: AgentProcess, count: int, tier: str = "") -> list[bytes]:
    """Store blocks, and wait until the tier has each of them."""
    cache, keys = agent.open(LAYOUT), new_keys(count)
    for first in range(0, count, 4):
        some = keys[first : first + 4]
        assert all(cache.put(some, blocks_of(some, SIZE), deadline_ms=30_000))
        if tier:
            agent.wait_for_counter(f"p2pkv_{tier}_written_blocks_total", first + len(some))
    return keys


def break_storage(storage: Path) -> Path:
    """Replace the directory with a file so that every request fails, and return the directory's new path."""
    away = storage.rename(storage.with_name("away"))
    storage.write_bytes(b"")
    return away


def test_drain_hands_over_the_blocks_on_the_disk(cluster: Cluster, disk: dict[str, object]) -> None:
    [leaving] = cluster.start(capacity="32MiB", settings=disk)
    [staying] = cluster.start(capacity="128MiB", seeds=(leaving.address,))
    cluster.connected()
    keys = store(leaving, 60, "disk")
    assert leaving.metric("p2pkv_blocks") < 40
    wait_for_holder(staying.open(LAYOUT), keys, leaving)
    ask(leaving, "/v1/drain", OPERATOR, top_bytes=1 << 30)
    assert drained(leaving)["left_behind"] == {}
    assert staying.metric("p2pkv_blocks") == 60


def test_drain_reports_the_blocks_that_it_leaves_behind(cluster: Cluster, disk: dict[str, object]) -> None:
    [leaving] = cluster.start(capacity="32MiB", settings=disk)
    cluster.start(seeds=(leaving.address,))
    cluster.connected()
    store(leaving, 48, "disk")
    result = command("drain", "--top", "8MiB", agent=leaving, P2PKV_TOKEN=OPERATOR + "\r")
    assert result.returncode == 0 and "40 blocks exist only on this node's disk" in result.stdout, result
    assert "The drain is complete" not in result.stdout
    assert drained(leaving)["left_behind"] == {"ssd": 40}


def test_copy_on_another_draining_node_does_not_count(cluster: Cluster, admin: dict[str, object]) -> None:
    first, second, staying = cluster.start(3, settings=admin)
    cluster.connected()
    keys = store(first, 4)
    assert all(second.open(LAYOUT).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    wait_for_holder(first.open(LAYOUT), keys, second)
    wait_for_holder(second.open(LAYOUT), keys, first)
    ask(first, "/v1/drain", OPERATOR)
    assert (drained(first)["elsewhere"], drained(first)["left_behind"]) == (4, {})
    ask(second, "/v1/drain", OPERATOR)
    assert drained(second)["came"] == 4 and staying.metric("p2pkv_blocks") == 4


def test_copy_in_shared_storage_counts(cluster: Cluster, shared: dict[str, object]) -> None:
    [agent] = cluster.start(settings=shared)
    store(agent, 4, "shared")
    eventually(lambda: agent.metric("p2pkv_shared_waiting_blocks") == 0)
    ask(agent, "/v1/drain", OPERATOR)
    assert drained(agent)["left_behind"] == {}


def test_evict_finds_a_cache_that_is_only_on_the_disk(cluster: Cluster, disk: dict[str, object]) -> None:
    [agent] = cluster.start(settings=disk)
    store(agent, 4, "disk")
    restart(agent)
    agent.open(LAYOUT.replace(block_tokens=32))  # no engine uses the first layout any more
    assert ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model, dry_run=True)[1]["blocks"] == 4
    assert ask(agent, "/v1/evict", OPERATOR, everything=True)[1]["blocks"] == 4
    restart(agent)
    assert agent.metric("p2pkv_disk_blocks") == 0


def test_evict_finds_a_cache_that_is_only_in_shared_storage(
    cluster: Cluster, shared: dict[str, object], storage: Path
) -> None:
    [agent] = cluster.start(settings=shared)
    store(agent, 4, "shared")
    restart(agent)
    assert ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model, dry_run=True)[1]["blocks"] == 4
    result = command("evict", "--everything", agent=agent, P2PKV_TOKEN=OPERATOR)
    assert (result.returncode, objects(storage)) == (2, 4) and "--cell" in result.stderr
    assert LAYOUT.model in result.stdout and "until they are overwritten" in result.stdout
    assert ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model)[1]["blocks"] == 4
    assert ask(agent, "/v1/evict", OPERATOR, everything=True)[1]["spared"] == []
    assert objects(storage) == 0


def test_evict_of_a_prompt_finds_shared_blocks_that_the_index_does_not_show(
    cluster: Cluster, shared: dict[str, object], storage: Path
) -> None:
    writer, other = cluster.start(2, settings=shared)
    cluster.connected()
    eventually(lambda: all(each.http("/readyz")[0] == 200 for each in (writer, other)))
    keys = store(writer, 4, "shared")  # the writer announces its copies in memory
    visible(other.open(LAYOUT), keys)
    prompt = {"model": LAYOUT.model, "hashes": [key.hex() for key in keys[:3]]}
    assert ask(other, "/v1/evict", OPERATOR, dry_run=True, **prompt)[1]["blocks"] == 3
    assert ask(other, "/v1/evict", OPERATOR, **prompt)[1]["blocks"] == 3
    assert objects(storage) == 1 and (storage / object_name(LAYOUT.namespace, keys[3])).exists()


def test_evict_and_status_report_a_failing_shared_storage(
    cluster: Cluster, shared: dict[str, object], storage: Path
) -> None:
    [agent] = cluster.start(settings=shared)
    store(agent, 4, "shared")
    assert findings(agent, "shared-storage-failing") == []
    break_storage(storage)
    keys = store(agent, 8)
    [found] = eventually(
        lambda: [
            each
            for each in findings(agent, "shared-storage-failing")
            if "writes" in each["text"] and each["level"] == "error"
        ]
    )
    assert not any(key.hex() in found["text"] for key in keys)
    assert "shared failing" in command("top", "--count", "1", agent=agent).stdout
    status, answer = ask(agent, "/v1/evict", OPERATOR, everything=True)
    assert status == 503 and "12 blocks were evicted, but copies may remain" in answer["error"], answer
    assert agent.metric("p2pkv_blocks") == 0


def test_status_reports_a_failing_disk_until_it_works(
    cluster: Cluster, disk: dict[str, object], tmp_path: Path
) -> None:
    [agent] = cluster.start(settings=disk)
    store(agent, 4, "disk")
    assert findings(agent, "disk-failing") == []
    away = break_storage(tmp_path / "disk")
    [found] = eventually(lambda: [each for each in findings(agent, "disk-failing") if each["level"] == "error"], 30)
    assert f"writes to the disk tier in {tmp_path / 'disk'}" in found["text"]
    assert agent.metric("p2pkv_disk_errors_total") >= 3 and agent.log().count("Writes are paused") == 1
    shutil.rmtree(away)
    (tmp_path / "disk").unlink()
    eventually(lambda: [each["level"] for each in findings(agent, "disk-failing")] == ["warning", "note"], 30)
    assert "4 blocks in the disk tier were found corrupt or lost" in findings(agent, "disk-failing")[0]["text"]


def test_status_reports_the_daily_write_limit(cluster: Cluster, disk: dict[str, object]) -> None:
    [agent] = cluster.start(settings=disk | {"disk.write_max_per_day": "2MiB"})
    assert findings(agent, "tier-not-written") == []
    store(agent, 4)
    [found] = eventually(lambda: findings(agent, "tier-not-written"))
    assert "daily write limit" in found["text"] and agent.log().count("write_max_per_day is reached") == 1
    disks = json.loads(agent.http("/v1/status")[1])["disks"]
    assert sum(row["written_bytes_per_day"] for row in disks) <= 2 << 20


def test_explain_names_the_disk(cluster: Cluster, disk: dict[str, object]) -> None:
    [agent] = cluster.start(settings=disk)
    keys = store(agent, 4, "disk")
    restart(agent)
    [plan] = ask(agent, "/v1/plan", model=LAYOUT.model, hashes=[key.hex() for key in keys])[1]
    assert [(each["tier"], each["blocks"]) for each in plan["sources"]] == [("ssd", 4)]
    assert {each["tier"] for each in plan["runs"]} == {"ssd"}


def test_lookup_explain_and_status_show_shared_storage(cluster: Cluster, shared: dict[str, object]) -> None:
    [agent] = cluster.start(settings=shared | {"shared.capacity": ""})
    keys = store(agent, 4, "shared")
    restart(agent)
    visible(agent.open(LAYOUT), keys)
    prompt = ("--model", LAYOUT.model, "--hashes", ",".join(key.hex() for key in keys))
    assert command("lookup", *prompt, agent=agent).stdout.startswith("shared storage has 64 tokens")
    [plan] = ask(agent, "/v1/plan", model=LAYOUT.model, hashes=[key.hex() for key in keys])[1]
    assert {each["tier"] for each in plan["runs"]} == {"shared"}
    result = command("status", agent=agent).stdout
    assert "shared     4.0 MiB in 4 blocks, without a limit" in result.splitlines()


def test_layouts_in_redis_are_found(tmp_path: Path) -> None:
    """Redis lists the memory that a value takes, not its length."""
    with RedisServer(tmp_path) as server:
        shared = open_store(server.url)
        assert shared.register(LAYOUT) and LAYOUT in stored_layouts(shared.objects)


def test_refused_engine_is_counted_logged_and_shown(cluster: Cluster) -> None:
    [agent] = cluster.start()
    agent.open(LAYOUT)
    for _ in range(2):
        with pytest.raises(LayoutMismatch):
            agent.open(LAYOUT.replace(block_tokens=32))
    [found] = findings(agent, "engine-refused")
    assert "block_tokens is 32" in found["text"] and agent.log().count("block_tokens is 32") == 1
    assert agent.metric("p2pkv_engine_caches_refused_total") == 2


def test_engines_that_cannot_share_are_counted_and_logged_once(cluster: Cluster) -> None:
    first, second = cluster.start(2)
    cluster.connected()
    first.open(LAYOUT)
    engine = second.client()
    engine.open(LAYOUT.replace(kv_dtype="fp8"), deadline_ms=10_000)
    eventually(lambda: first.metric("p2pkv_layout_mismatches") == 1, 30, why="without a status request")
    first.open(make_layout(4_096))  # the layouts are compared again
    assert findings(first, "layouts-differ") and first.log().count("share no block: kv_dtype") == 1
    engine.close()
    eventually(lambda: not any(findings(each, "layouts-differ") for each in (second, first)), 30)


def test_status_reports_refused_engine_connections(cluster: Cluster) -> None:
    [agent] = cluster.start(settings={"engine.connections_max": 1})
    agent.open(LAYOUT)
    assert findings(agent, "engine-refused") == []
    with pytest.raises(P2PKVError):
        agent.client().open(LAYOUT, deadline_ms=200)
    [found] = eventually(lambda: findings(agent, "engine-refused"))
    assert "engine connections were rejected" in found["text"] and "engine.connections_max" in found["todo"]


def test_key_recipe_is_not_taken_for_a_model(cluster: Cluster, admin: dict[str, object]) -> None:
    [agent] = cluster.start(settings=admin)
    store(agent, 4)
    agent.open(KeyRecipe(LMCACHE, "/models/alias", LAYOUT.block_tokens).as_layout(LAYOUT))
    status, answer = ask(agent, "/v1/evict", OPERATOR, model="/models/alias")
    assert status == 400 and answer["hint"] == f"Models: {LAYOUT.model}.", answer
    assert json.loads(agent.http("/v1/cell")[1])["models"] == [LAYOUT.model]


def test_damaged_layout_description_is_skipped(storage: Path) -> None:
    shared = open_store(str(storage))
    assert shared.register(LAYOUT)
    shared.objects.write(f"v1/{0:016x}/layout.json", b"", memoryview(b'{"model": "\xff"}'), lambda: True)
    assert stored_layouts(shared.objects) == [LAYOUT]


def test_status_reports_blocks_that_were_lost_while_stopped(
    cluster: Cluster, disk: dict[str, object], tmp_path: Path
) -> None:
    [agent] = cluster.start(1, settings=disk)
    store(agent, 4, "disk")
    assert agent.terminate() == 0
    (tmp_path / "disk" / "manifest.json").unlink()
    [agent] = cluster.start(1, settings=disk)
    assert agent.metric("p2pkv_disk_bad_blocks_total") == 4
    assert "could not restore 4 blocks" in str(agent.http("/v1/status")[1])


@pytest.mark.parametrize("write", ["through", "all", "reused"])
def test_the_first_turn_of_a_conversation_is_evicted_last(
    cluster: Cluster, disk: dict[str, object], shared: dict[str, object], storage: Path, write: str
) -> None:
    [agent] = cluster.start(1, settings=disk | shared | {"disk.write": write, "shared.write": write})
    eventually((storage / "v1/used.json").exists, why="the first write quota")
    cache, keys = agent.open(LAYOUT), new_keys(12)
    for end in 4, 8, 12:
        cache.match(keys[:end])
        assert all(cache.put(keys[end - 4 : end], blocks_of(keys[end - 4 : end], SIZE), deadline_ms=30_000))
    assert agent.terminate() == 0
    used_at = [(storage / object_name(LAYOUT.namespace, key)).stat().st_mtime_ns for key in keys]
    assert used_at == sorted(used_at, reverse=True)
    with closing(DiskStore.open(str(disk["disk.path"]), 256 * SIZE)) as stopped:
        assert stopped.evictable(LAYOUT.namespace, 12) == keys[::-1]


def test_shutdown_flushes_right_after_a_write_found_no_quota(cluster, shared, storage):
    [agent] = cluster.start(1, settings=shared)
    cache, keys, note = agent.open(LAYOUT), new_keys(1), storage / "v1/used.json"
    eventually(note.exists, why="the first write quota")
    hidden = note.rename(storage.parent / "hidden")
    assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    eventually((storage / f"v1/{LAYOUT.namespace:016x}/layout.json").exists, why="an attempt to write")
    agent.nodes()  # by this response, the attempt has usually been refused
    hidden.rename(note)
    assert agent.terminate() == 0
    assert (storage / object_name(LAYOUT.namespace, keys[0])).exists()
