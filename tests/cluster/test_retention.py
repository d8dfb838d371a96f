"""Retention leases on real agents, through the client, the HTTP API and the CLI."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.errors import Busy, InvalidArgument
from p2pkv.index.hashing import VllmHasher
from p2pkv.wire.retention import Retain, Retained
from tests.cluster.admin_api import OPERATOR, ask, drained
from tests.cluster.agents import eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.commands import command, json_output
from tests.cluster.pools import LAYOUT, SIZE, fill, serve
from tests.cluster.retained_prompts import LIMIT, RETAINER, admin, cached, disk, retained, stored, turn_over  # noqa: F401
from tests.cluster.tiers import findings, restart

pytestmark = [pytest.mark.cluster]


@pytest.mark.parametrize("policy", ["reuse", "lru", "s3-fifo"])
def test_retained_prefix_survives_until_it_is_released(cluster, policy):
    [agent] = cluster.start(1, settings={"store.eviction": policy})
    cache = agent.open(LAYOUT)
    kept, other = stored(cache), stored(cache)
    with agent.client() as client:
        lease = client.open(LAYOUT).retain(kept, ttl_s=600)
    assert (lease.blocks, lease.ttl_s) == (20, 600)
    turn_over(cache)
    assert (cached(cache, kept), cached(cache, other)) == (20, 0)
    assert cache.release(lease.lease_id) == (20, 0)
    turn_over(cache)
    assert cached(cache, kept) == 0
    assert cache.release(lease.lease_id) == (0, 0)


def test_lease_expires_and_a_renewal_never_shortens_it(cluster):
    [agent] = cluster.start(1, settings={"retention.ttl_max_s": 900})
    cache = agent.open(LAYOUT)
    keys = stored(cache)
    assert cache.retain(keys[:5], ttl_s=1e9, lease_id="a").ttl_s == 900
    cache.retain(keys, ttl_s=0.01, lease_id="a")
    eventually(lambda: retained(agent) == 5)
    turn_over(cache)
    assert cached(cache, keys) == 5


def test_shared_blocks_count_once_and_stay_until_the_last_release(cluster):
    [agent] = cluster.start(1)
    cache = agent.open(LAYOUT)
    keys = stored(cache, LIMIT)
    for name in "abc":
        cache.retain(keys, lease_id=name)
    cache.release("a")
    cache.release("b")
    turn_over(cache)
    assert cached(cache, keys) == LIMIT


def test_blocks_are_retained_when_they_arrive(cluster):
    [agent] = cluster.start(1)
    cache, keys = agent.open(LAYOUT), new_keys(20)
    fill(cache)
    assert cache.retain(keys).blocks == 0
    serve(cache, keys)
    turn_over(cache)
    assert cached(cache, keys) == 20


def test_limit_refuses_whole_leases_and_is_reported(cluster):
    [agent] = cluster.start(1)
    cache = agent.open(LAYOUT)
    keys = stored(cache, LIMIT + 1)
    cache.retain(keys[:10], lease_id="a")
    with pytest.raises(Busy, match=r"retention\.share"):
        cache.retain(keys, lease_id="a")
    assert (retained(agent), agent.metric("p2pkv_retention_refused_total")) == (10, 1)
    assert findings(agent, "retention-not-kept")
    for arguments in ({"ttl_s": 0}, {"ttl_s": float("nan")}, {"ttl_s": "5"}, {"lease_id": ""}, {"lease_id": "\ud800"}):
        with pytest.raises(InvalidArgument):
            cache.retain(keys[:1], **arguments)


def test_tenants_have_their_own_limits_and_leases(cluster):
    [agent] = cluster.start(1, settings={"retention.quotas": "blue=25%", "store.quotas": "green=8MiB"})
    blue, green, default = (agent.open(LAYOUT.replace(tenant=name)) for name in ("blue", "green", ""))
    for cache, limit in ((blue, 16), (green, 16), (default, LIMIT // 3)):
        keys = stored(cache, limit + 1)
        with pytest.raises(Busy, match="tenant"):
            cache.retain(keys)
        assert cache.retain(keys[:limit], lease_id="same").blocks == limit
        turn_over(cache)
        assert cached(cache, keys[:limit]) == limit
    assert blue.release("same").blocks == 16
    assert retained(agent) == 16 + LIMIT // 3


def test_scattered_leases_do_not_lock_out_another_block_size(cluster):
    [agent] = cluster.start(1, settings={"store.eviction": "lru"})
    cache = agent.open(LAYOUT)
    cache.retain(kept := stored(cache, 256)[::4])
    other, keys = agent.open(make_layout(SIZE // 2, model="other")), new_keys(32)
    eventually(lambda: all(other.put(keys, blocks_of(keys, SIZE // 2))) and other.match(keys).local == 32)
    buffers = [bytearray(SIZE) for _ in kept]
    assert all(cache.get_into(kept, buffers, deadline_ms=30_000)) and buffers == blocks_of(kept, SIZE)


def test_lease_goes_to_the_holder_and_any_node_releases_it(cluster):
    holder, asker, third = cluster.start(3)
    cluster.connected()
    caches = [agent.open(LAYOUT) for agent in (holder, asker, third)]
    visible(caches[1], keys := stored(caches[0]))
    assert caches[1].retain(keys, lease_id="a").node == holder.nodes()["self"]["node"]
    turn_over(*caches)
    assert cached(caches[2], keys) == 20
    assert caches[2].release("a") == (20, 0)
    assert retained(holder) == 0


def test_limits_of_the_nodes_add_up(cluster):
    agents = cluster.start(3)
    cluster.connected()
    cache = agents[0].open(LAYOUT)
    prompts = [stored(cache, 60) for _ in range(3)]
    assert len({cache.retain(keys).node for keys in prompts}) == 3
    eventually(lambda: [retained(agent) for agent in agents] == [60] * 3)
    with pytest.raises(Busy, match="none of 3 nodes"):
        cache.retain(stored(cache, 10))
    turn_over(cache, cache)
    assert [cached(cache, keys) for keys in prompts] == [60] * 3


def test_session_that_roams_is_retained_once(cluster):
    agents = cluster.start(3)
    cluster.connected()
    caches, keys = [agent.open(LAYOUT) for agent in agents], new_keys(40)
    for turn in range(1, 5):
        cache = caches[turn % 3]
        serve(cache, keys[: 10 * turn])
        cache.retain(keys[: 10 * turn], lease_id="session")
        for other in caches:
            visible(other, keys[: 10 * turn])
    assert sum(map(retained, agents)) == 40


def test_concurrent_renewals_on_two_nodes_leave_the_lease_in_force(cluster):
    agents = cluster.start(2)
    cluster.connected()
    caches = [agent.open(LAYOUT) for agent in agents]
    visible(caches[1], keys := stored(caches[0]))
    serve(caches[1], keys)
    with ThreadPoolExecutor(2) as threads:
        for _ in range(30):
            list(threads.map(lambda cache: cache.retain(keys, lease_id="a"), caches))
            assert sum(map(retained, agents)) >= 20


def test_restarted_seed_is_not_ready_before_it_has_rejoined(cluster, tmp_path):
    [seed] = cluster.start(settings={"state_dir": tmp_path / "state"})
    other = cluster.launch(seeds=[seed.address]).ready()
    cluster.connected()
    other.stop_tree()
    restart(seed)
    assert seed.http("/readyz")[0] == 503 or "no agent has made contact" in seed.log()
    other.continue_tree()
    eventually(lambda: seed.http("/readyz")[0] == 200, 30)


def test_refused_prompt_with_two_groups_leaves_the_lease_as_it_was(cluster, admin):  # noqa: F811
    [agent] = cluster.start(settings=admin)
    keys = new_keys(LIMIT - 4)
    for group in 0, 1:
        assert all(agent.open(LAYOUT.replace(group=group)).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    call, hashes = {"model": LAYOUT.model, "lease_id": "a"}, [key.hex() for key in keys]
    assert ask(agent, "/v1/retain", RETAINER, hashes=hashes[:4], ttl_s=600, **call)[0] == 200
    assert ask(agent, "/v1/retain", RETAINER, hashes=hashes, ttl_s=3_600, **call)[0] == 503
    with agent.client() as client, pytest.raises(Busy):  # as a connector asks
        first, second = (client.open(LAYOUT.replace(group=group)).namespace for group in (0, 1))
        request, deadline = Retain(first, keys, "a", 3_600_000, [(second, keys)]), time.monotonic() + 60
        client.connection(deadline).request(request, Retained, deadline=deadline)
    leases = json.loads(agent.http("/v1/retention", token=RETAINER)[1])["leases"]
    assert [(each["lease_id"], each["protected"], each["ttl_s"] <= 600) for each in leases] == [("a", 4, True)] * 2
    assert retained(agent) == 8


def test_node_that_answers_too_late_keeps_nothing_of_a_refused_lease(cluster, admin):  # noqa: F811
    [holder] = cluster.start(settings=admin)
    asker = cluster.launch(
        seeds=[holder.address], settings={"retention.share": "0", "peer.silence_ms": 600_000}
    ).ready()
    cluster.connected()
    visible(cache := asker.open(LAYOUT), keys := stored(holder.open(LAYOUT)))
    eventually(lambda: cache.release("a").unreachable == 0)  # opens the connection
    holder.stop_tree()
    with pytest.raises(Busy):
        cache.retain(keys, lease_id="a", deadline_ms=60_000)
    holder.continue_tree()
    eventually(lambda: cache.release("b").unreachable == 0)  # follows the earlier requests
    assert retained(holder) == 0


def test_deletion_wins_over_retention(cluster, admin):  # noqa: F811
    first, second = cluster.start(2, settings=admin)
    cluster.connected()
    cache, other = first.open(LAYOUT), second.open(LAYOUT)
    visible(other, keys := stored(cache))
    serve(other, keys)
    cache.retain(keys)
    assert ask(first, "/v1/evict", OPERATOR, everything=True)[1]["blocks"] == 20
    first.wait_for_counter("p2pkv_retention_lost_blocks_total", 20)
    assert (cache.match(keys).local, retained(first)) == (0, 0)


def test_disk_keeps_more_than_the_arena_and_leases_survive_a_restart(cluster, disk):  # noqa: F811
    [agent] = cluster.start(1, capacity="16MiB", settings=disk)
    cache, prompts = agent.open(LAYOUT), []
    for number in range(1, 5):
        cache.retain(keys := stored(cache, 15), lease_id=str(number))
        eventually(lambda number=number: retained(agent, "disk") == 15 * number)
        prompts.append(keys)
    assert retained(agent) == 0
    cache.release("1")
    restart(agent)
    cache = agent.open(LAYOUT)
    eventually(lambda: turn_over(cache) or agent.metric("p2pkv_disk_written_blocks_total") > 600, 90)
    assert [cached(cache, keys) for keys in prompts] == [0, 15, 15, 15]
    assert cache.release("2").blocks == 15


def test_damaged_lease_file_does_not_stop_the_agent(cluster, disk):  # noqa: F811
    [agent] = cluster.start(1, capacity="16MiB", settings=disk)
    agent.open(LAYOUT).retain(new_keys(1))
    assert agent.terminate() == 0
    [path] = disk["state_dir"].rglob("retention.msgpack")
    path.write_bytes(path.read_bytes()[:-9])
    agent.launch()
    assert "cannot read the retention leases" in agent.ready().log()


def test_blocks_in_shared_storage_are_fetched_and_kept(cluster, tmp_path):
    (tmp_path / "kv").mkdir()
    [agent] = cluster.start(1, settings={"shared.url": tmp_path / "kv", "shared.write": "through"})
    keys = stored(agent.open(LAYOUT))
    agent.wait_for_counter("p2pkv_shared_written_blocks_total", 20)
    restart(agent)
    visible(cache := agent.open(LAYOUT), keys)
    cache.retain(keys)
    eventually(lambda: retained(agent) == 20)


def test_drain_hands_leases_over(cluster, admin):  # noqa: F811
    leaving, staying = cluster.start(2, settings=admin)
    cluster.connected()
    cache, other = leaving.open(LAYOUT), staying.open(LAYOUT)
    cache.retain(keys := stored(cache), lease_id="a")
    fill(cache)
    ask(leaving, "/v1/drain", OPERATOR, top_bytes=SIZE)
    drained(leaving)
    leaving.kill()
    turn_over(other)
    assert cached(other, keys) == other.release("a").blocks == 20


def test_frozen_holder_delays_but_does_not_fail_requests(cluster):
    holder, asker = cluster.start(2)
    cluster.connected()
    visible(cache := asker.open(LAYOUT), keys := stored(holder.open(LAYOUT)))
    holder.stop_tree()
    assert cache.retain(keys, lease_id="a").node == asker.nodes()["self"]["node"]
    assert cache.release("a") == (20, 1)
    holder.continue_tree()


def test_http_and_cli(cluster, admin):  # noqa: F811
    [agent] = cluster.start(1, settings=admin)
    layout = make_layout(SIZE, engine="vllm", hash_algo="sha256", hash_seed="00" * 32, model="m")
    cache, tokens = agent.open(layout), list(range(10 * layout.block_tokens + 1))
    keys = VllmHasher("sha256", none_hash=bytes(32)).block_hashes(tokens, layout.block_tokens)
    serve(cache, keys)

    assert ask(agent, "/v1/retain", model="m", token_ids=tokens)[0] == agent.http("/v1/retention")[0] == 401
    assert ask(agent, "/v1/release", lease_id="a")[0] == 401
    assert ask(agent, "/v1/evict", RETAINER, everything=True)[0] == 403
    for status, body in (
        (400, {"model": "other", "token_ids": tokens}),
        (400, {"model": "m", "token_ids": [1]}),
        (400, {"model": "m", "hashes": [int.from_bytes(key[-8:], "big") for key in keys]}),
        (422, {"model": "m", "token_ids": tokens, "ttl": 5}),
        (422, {"model": "m", "token_ids": tokens, "ttl_s": 0}),
        (503, {"model": "m", "token_ids": tokens * 10}),
    ):
        assert ask(agent, "/v1/retain", RETAINER, **body)[0] == status, body
    status, body = ask(agent, "/v1/retain", RETAINER, model="m", hashes=[key.hex() for key in keys[:3]])
    assert (status, body["ttl_s"], body["parts"][0]["protected"]) == (200, 300, 3)

    def run(*arguments):
        return command(*arguments, agent=agent, P2PKV_TOKEN=RETAINER)

    ended = run("retain", "--model", "m", "--tokens", json.dumps(tokens), "--ttl", "2h", "--lease", "chat\x1b[2J")
    assert "10 of 10 blocks" in ended.stdout
    assert "Lease chat?[2J ends in 3600 s (the limit" in ended.stdout
    assert "chat?[2J" in run("retain", "--list").stdout
    turn_over(cache)
    assert cached(cache, keys) == 10
    assert json_output(run("release", "chat\x1b[2J", "--json")) == {"blocks": 10, "unreachable": 0}
    assert run("release", "chat").returncode == 1
    assert "--ttl" in run("retain", "--model", "m", "--tokens", "1", "--ttl", "soon").stderr


@pytest.mark.parametrize("quotas", ["", "blue=50%"])
def test_source_keeps_the_blocks_until_the_node_with_the_lease_has_them(cluster, quotas):
    """The other node learns of the blocks only after the source's traffic has turned its cache over."""
    [source] = cluster.start(
        1, settings={"peer.flush_ms": 1_000, "store.quotas": quotas, "store.eviction": "lru", "pool.enabled": "false"}
    )
    [other] = cluster.start(1, seeds=(source.address,))
    cluster.connected()
    cache, _ = (agent.open(LAYOUT.replace(tenant="blue")) for agent in (source, other))
    cache.retain(stored(cache, LIMIT))
    assert cache.retain(keys := stored(cache)).node == other.nodes()["self"]["node"]
    fill(cache)
    eventually(lambda: retained(other) == 20)
    assert cached(cache, keys) == 20


def test_lease_that_no_node_takes_pins_nothing(cluster):
    agents = cluster.start(2)
    cluster.connected()
    visible(cache := agents[1].open(LAYOUT), keys := stored(agents[0].open(LAYOUT), LIMIT + 1))
    with pytest.raises(Busy):
        cache.retain(keys)
    assert agents[0].metric("p2pkv_leases") == 0


def test_tenant_above_its_part_cannot_renew(cluster):
    [agent] = cluster.start(1)
    first = agent.open(LAYOUT.replace(tenant="blue"))
    prompts = {name: stored(first, 30) for name in "ab"}
    for name, keys in prompts.items():
        first.retain(keys, lease_id=name)
    second = agent.open(LAYOUT.replace(tenant="green"))
    with pytest.raises(Busy, match="tenant 'blue' may retain"):
        first.retain(prompts["a"], ttl_s=900, lease_id="a")
    first.release("a")
    assert first.retain(prompts["b"], ttl_s=900, lease_id="b").blocks == second.retain(stored(second, 30)).blocks == 30


def test_release_counts_a_holder_that_is_unreachable(cluster, disk):  # noqa: F811
    [holder] = cluster.start(1, capacity="16MiB", settings=disk)
    [other] = cluster.start(1, seeds=(holder.address,))
    cluster.connected()
    holder.open(LAYOUT).retain(new_keys(5), lease_id="a")
    holder.kill()
    assert other.open(LAYOUT).release("a") == (0, 1)


def test_drain_reports_the_leases_that_stay_and_only_these_resume(cluster, admin, disk):  # noqa: F811
    [leaving] = cluster.start(1, capacity="16MiB", settings=admin | disk)
    [staying] = cluster.start(1, seeds=(leaving.address,))
    cluster.connected()
    other = staying.open(LAYOUT)
    other.retain(stored(other, LIMIT - 10))
    cache = leaving.open(LAYOUT)
    for name, count in (("fits", 10), ("too large", 12)):
        cache.retain(stored(cache, count), lease_id=name)
    assert "No peer took over 1 " in command("drain", agent=leaving, P2PKV_TOKEN=OPERATOR).stdout
    assert drained(leaving)["leases_left"] == 1
    restart(leaving)
    held = json_output(command("retain", "--list", "--json", agent=leaving, P2PKV_TOKEN=OPERATOR))
    assert [(each["lease_id"], each["protected"]) for each in held["leases"]] == [("too large", 12)]
