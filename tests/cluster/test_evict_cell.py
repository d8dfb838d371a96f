"""``p2pkv evict --cell`` on real agents."""

import json
import signal

import pytest

from p2pkv.cli.ops.evict import evict
from p2pkv.errors import ConfigError
from p2pkv.types import DEFAULT_TENANT
from tests.cluster.admin_api import DRAINER, LAYOUT, OPERATOR, SIZE, ask, settings  # noqa: F401
from tests.cluster.agents import eventually, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.commands import command
from tests.cluster.readiness import wait_until_ready
from tests.cluster.tiers import objects

pytestmark = [pytest.mark.cluster]

BLUE = LAYOUT.replace(tenant="blue")


def served(agent, layout, keys):
    return sum(agent.open(layout).get_into(keys, [bytearray(SIZE) for _ in keys], deadline_ms=30_000))


def test_selection_is_evicted_from_every_tier_of_every_node(cluster, settings, tmp_path):  # noqa: F811
    shared = {"shared.url": tmp_path / "kv", "shared.write": "through"}
    disk = {"disk.path": tmp_path / "disk", "disk.capacity": "64MiB", "disk.write": "through"}
    [asked] = cluster.start(settings=settings)
    holder = cluster.launch(seeds=[asked.address], settings=shared | disk).ready()
    cluster.connected()
    wait_until_ready(asked)
    keys, replaced = new_keys(8), BLUE.replace(block_tokens=32)
    for number, layout in enumerate((replaced, BLUE, LAYOUT), 1):
        with holder.client() as client:
            assert all(client.open(layout).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
        for tier in "disk", "shared":
            holder.wait_for_counter(f"p2pkv_{tier}_written_blocks_total", 8 * number)
    holder.open(BLUE).retain(keys)
    visible(asked.open(BLUE), keys)
    assert served(asked, BLUE, keys) == 8

    assert ask(asked, "/v1/evict", DRAINER, tenant_id="blue", cell=True)[0] == 403
    for empty in {"model": "", "tenant_id": "blue"}, {"everything": True, "tenant_id": ""}:
        assert ask(asked, "/v1/evict", OPERATOR, cell=True, **empty)[0] == 400
    assert asked.http("/v1/evict?job=0")[0] == 401
    for dry_run in True, False:
        status, reply = ask(asked, "/v1/evict", OPERATOR, tenant_id="blue", cell=True, dry_run=dry_run)
        assert (status, reply.get("blocks"), reply.get("confirmed")) == (200, 24, 2), reply
    assert (objects(tmp_path / "kv"), holder.metric("p2pkv_disk_blocks")) == (8, 8)
    assert holder.metric("p2pkv_retention_leases") == 0 and "'alice' began" in holder.log()
    assert [served(each, BLUE, keys) for each in (asked, holder)] == [0, 0]
    assert all(asked.open(BLUE).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))

    visible(asked.open(LAYOUT), keys)
    prompt = {"model": LAYOUT.model, "hashes": [key.hex() for key in keys[:3]]}
    assert ask(asked, "/v1/evict", OPERATOR, cell=True, **prompt)[1]["blocks"] == 3
    assert (objects(tmp_path / "kv"), holder.metric("p2pkv_disk_blocks")) == (5, 5)

    holder.signal(signal.SIGSTOP)
    ended = command("evict", "--everything", "--cell", "--json", agent=asked, P2PKV_TOKEN=OPERATOR)
    holder.kill()
    assert ended.returncode > 1 and "1 of 2 nodes did not confirm" in ended.stderr
    assert "Repeat the command" in ended.stderr  # only that node uses the shared storage
    assert [each["address"] for each in json.loads(ended.stdout)["unconfirmed"]] == [holder.address]
    status, reply = ask(asked, "/v1/evict", OPERATOR, everything=True, cell=True)
    assert (status, asked.metric("p2pkv_blocks")) == (503, 0) and "did not confirm" in reply["error"]


def test_eviction_need_not_be_repeated_for_an_unreachable_node(cluster, settings):  # noqa: F811
    asked, absent = cluster.start(2, settings=settings)
    cluster.connected()
    absent.kill()
    ended = command("evict", "--everything", "--cell", agent=asked, P2PKV_TOKEN=OPERATOR)
    assert ended.returncode > 1 and "need not repeat" in ended.stderr, ended


def test_dry_run_of_a_model_names_each_tenant(cluster, settings):  # noqa: F811
    asked, holder = cluster.start(2, settings=settings)
    cluster.connected()
    wait_until_ready(asked)
    for layout, count in (LAYOUT, 2), (BLUE, 3):
        keys = new_keys(count)
        assert all(holder.open(layout).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    for agent, cell in (holder, False), (asked, True):
        _, reply = ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model, dry_run=True, cell=cell)
        assert {row["tenant"]: row["blocks"] for row in reply["namespaces"]} == {DEFAULT_TENANT: 2, "blue": 3}
    printed = command("evict", "--model", LAYOUT.model, "--dry-run", agent=holder, P2PKV_TOKEN=OPERATOR).stdout
    assert "(tenant blue): 3 blocks" in printed


def test_everything_spares_the_shared_caches_of_another_cell(cluster, settings, tmp_path):  # noqa: F811
    shared = settings | {"shared.url": tmp_path / "kv", "shared.write": "through"}
    asked, holder = cluster.start(2, settings=shared)
    cluster.connected()
    wait_until_ready(asked)
    stranger = cluster.launch(seeds=[], settings=shared).ready()
    keys = new_keys(4)
    # The holder advertises only the later of its layouts, so the coordinator must ask it for the other.
    for agent, layout in (holder, LAYOUT.replace(block_tokens=32)), (holder, LAYOUT), (stranger, BLUE):
        with agent.client() as client:
            assert all(client.open(layout).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    holder.wait_for_counter("p2pkv_shared_written_blocks_total", 8)
    stranger.wait_for_counter("p2pkv_shared_written_blocks_total", 4)
    spared = f"{BLUE.namespace:016x} ({BLUE.model}, tenant blue)"
    _, reply = ask(asked, "/v1/evict", OPERATOR, everything=True, cell=True, dry_run=True)
    assert reply["spared"] == [spared]
    ended = command("evict", "--everything", "--cell", agent=asked, P2PKV_TOKEN=OPERATOR)
    assert (ended.returncode, objects(tmp_path / "kv")) == (2, 4)
    assert spared in ended.stdout and "this cell does not use" in ended.stderr
    assert ask(asked, "/v1/evict", OPERATOR, namespace=f"{BLUE.namespace:016x}", cell=True)[0] == 200
    assert objects(tmp_path / "kv") == 0


def test_paused_node_is_purged_and_evicts_when_it_resumes(cluster, settings):  # noqa: F811
    asked, paused = cluster.start(2, settings=settings | {"peer.purge_s": 1, "peer.silence_ms": 1_000})
    wait_until_ready(asked)
    keys, cache = new_keys(4), paused.open(BLUE)
    assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    paused.signal(signal.SIGSTOP)
    eventually(lambda: not asked.nodes()["peers"], 60)
    assert ask(asked, "/v1/evict", OPERATOR, everything=True, cell=True)[0] == 200
    paused.signal(signal.SIGCONT)
    eventually(lambda: not paused.metric("p2pkv_blocks"), 60)


def test_prompt_is_evicted_from_a_cache_that_only_shared_storage_has(cluster, settings, tmp_path):  # noqa: F811
    shared = settings | {"shared.url": tmp_path / "kv", "shared.write": "through"}
    [asked], keys = cluster.start(settings=settings), new_keys(4)
    for layout, seeds in (BLUE.replace(block_tokens=32), []), (BLUE, [asked.address]):
        holder = cluster.launch(seeds=seeds, settings=shared).ready()
        assert all(holder.open(layout).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
        holder.wait_for_counter("p2pkv_shared_written_blocks_total", 4)
        if not seeds:
            holder.terminate()
    cluster.connected()
    wait_until_ready(asked)
    visible(asked.open(BLUE), keys)
    prompt = {"model": BLUE.model, "tenant_id": "blue", "hashes": [key.hex() for key in keys[:2]]}
    status, reply = ask(holder, "/v1/evict", OPERATOR, **prompt)
    assert (status, reply["blocks"], len(reply["spared"])) == (200, 2, 1)
    assert ask(asked, "/v1/evict", OPERATOR, cell=True, **prompt)[1]["blocks"] == 2
    assert objects(tmp_path / "kv") == 4


def test_prompt_is_evicted_from_every_layout_of_a_node(cluster, settings, tmp_path):  # noqa: F811
    disk = {"disk.path": tmp_path / "kv", "disk.capacity": "64MiB", "disk.write": "through"}
    [holder], keys = cluster.start(settings=settings | disk), new_keys(4)
    for block_tokens in 32, 16:
        with holder.client() as client:
            cache = client.open(BLUE.replace(engine="vllm", block_tokens=block_tokens))
            assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    holder.wait_for_counter("p2pkv_disk_written_blocks_total", 8)
    prompt = {"model": BLUE.model, "tenant_id": "blue", "hashes": [key.hex() for key in keys[:2]]}
    status, reply = ask(holder, "/v1/evict", OPERATOR, **prompt)
    assert (status, reply["blocks"], reply["spared"], holder.metric("p2pkv_disk_blocks")) == (200, 4, [], 4)


@pytest.mark.parametrize(
    "options", [{"model": "", "tenant": "blue"}, {"namespace": "", "model": "m"}, {"tenant": "", "everything": True}]
)
def test_empty_selector_is_an_error(options, tmp_path):
    with pytest.raises(ConfigError, match="selector is empty"):
        evict(**options, config=tmp_path / "missing")
