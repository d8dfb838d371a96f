"""Engines of one model whose layouts differ run side by side on a node."""

import json
import signal

import pytest

from p2pkv.errors import LayoutMismatch
from tests.cluster.agents import eventually, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.layout_versions import NEW, OLD, WAIT, prompt_keys, put
from tests.cluster.warming import warmed

pytestmark = [pytest.mark.cluster]

AGENT_WITHOUT_GRACE = """import runpy
from p2pkv.agent.diagnostics import layouts
layouts.UPDATE_S = 0
runpy.run_module("p2pkv.cli", run_name="__main__")"""


def hits(cache, keys):
    size = cache.layout.block_bytes
    buffers = [bytearray(size) for _ in keys]
    found = cache.get_into(keys, buffers, **WAIT)
    assert all(got == block for ok, got, block in zip(found, buffers, blocks_of(keys, size), strict=True) if ok)
    return sum(found)


def differences(agent, route="/v1/status"):
    return [each for each in json.loads(agent.http(route)[1])["findings"] if each["name"] == "layouts-differ"]


def stored(agent):
    listed = json.loads(agent.http("/v1/blocks?limit=1")[1])["namespaces"]
    return {int(each["namespace"], 16): each["count"] for each in listed}


def test_each_layout_shares_with_its_equals_and_the_difference_is_named(cluster):
    first, second = cluster.start(2)
    cluster.connected()
    new_engine = first.client()
    old_keys, new_keys_ = put(first.open(OLD), new_keys(4)), put(new_engine.open(NEW, **WAIT), new_keys(4))
    [found] = differences(first)
    assert found["level"] == "warning" and "engine_format.backend is B at the former, A at the latter" in found["text"]
    assert "block_bytes" in found["text"] and "dtype" not in found["text"]
    eventually(lambda: differences(second, "/v1/doctor") == [found])
    assert first.metric("p2pkv_layout_mismatches") == 1

    for agent in first, second:
        with agent.client() as one, agent.client() as other:
            old, new = one.open(OLD, **WAIT), other.open(NEW, **WAIT)
            visible(old, old_keys)
            visible(new, new_keys_)
            assert [hits(cache, keys) for cache in (old, new) for keys in (old_keys, new_keys_)] == [4, 0, 0, 4]
            assert differences(first)
    assert first.log().count("share no block") == 1
    series = [line.rpartition(b" ")[0] for line in first.http("/metrics")[1].splitlines() if line[:1] != b"#"]
    assert len(series) == len(set(series))


def test_client_keeps_its_documented_error(cluster):
    [agent] = cluster.start()
    agent.open(own := OLD.replace(engine="example"))
    with pytest.raises(LayoutMismatch) as caught:
        agent.open(own.replace(block_tokens=32))
    assert caught.value.fields == ("block_tokens",)
    client = agent.client()
    client.open(OLD, **WAIT)
    with pytest.raises(LayoutMismatch):
        client.open(NEW, **WAIT)


def test_weight_update_on_one_connection_is_no_difference(cluster):
    [agent] = cluster.start()
    client, layout = agent.client(), OLD.replace(engine="vllm")
    before = client.open(layout, **WAIT)
    client.open(layout.replace(revision="updated"), **WAIT)
    assert not differences(agent) and hits(before, put(before, new_keys(1))) == 1
    agent.open(layout)
    assert "revision" in differences(agent)[0]["text"]
    client.open(layout, **WAIT)  # a rollback
    assert not differences(agent)


def test_engine_that_was_updated_in_place_gets_advice_that_fits(cluster):
    [agent] = cluster.start(program=["-c", AGENT_WITHOUT_GRACE, "agent"])
    agent.open(OLD)
    agent.open(OLD.replace(revision="own-1-abc"))
    assert not differences(agent)  # sharing-disabled reports that engine
    agent.open(OLD.replace(revision="memory-abc"))
    assert "updated in place" in str(differences(agent))


@pytest.mark.parametrize("kept_by", ["keeper", "disk"])
def test_both_layouts_survive_a_restart(cluster, kept_by):
    disk = {"disk.path": cluster.directory / "disk", "disk.capacity": "64MiB"}
    [agent] = cluster.start(**({"keeper": True} if kept_by == "keeper" else {"settings": disk}))
    keys = {layout: put(agent.open(layout), new_keys(4)) for layout in (OLD, NEW)}
    agent.signal(signal.SIGTERM)
    agent.wait()
    agent.end()
    agent.launch()
    assert stored(agent.ready()).keys() == {OLD.namespace, NEW.namespace}
    assert [hits(agent.open(layout), keys[layout]) for layout in keys] == [4, 4]


def test_blocks_of_a_replaced_layout_are_evicted_as_memory_is_needed(cluster):
    [agent] = cluster.start(capacity="8MiB")
    with agent.client() as client:
        put(client.open(OLD, **WAIT), new_keys(256))
    new = agent.open(NEW)
    assert stored(agent)[OLD.namespace] == 256

    def serve():
        new.match(keys := new_keys(32), **WAIT)
        put(new, keys)
        return not stored(agent)[OLD.namespace]

    eventually(serve, 60)


def test_replaced_layout_is_neither_credited_nor_warmed(cluster):
    agent, cold = cluster.start(2)
    cluster.connected()
    tokens = list(range(64))

    def credited():
        body = json.dumps({"model": OLD.model, "token_ids": tokens}).encode()
        by_node = json.loads(cold.http("/query", body=body)[1]).get("default", {})
        rows = json.loads(cold.http("/v1/score", body=body)[1])["candidates"]
        return [each["longest_matched"] for each in by_node.values()], [each["depth"] for each in rows]

    with agent.client() as client:
        put(client.open(OLD, **WAIT), prompt_keys(OLD, tokens))
        put(agent.open(NEW), prompt_keys(NEW, tokens)[:1])
        eventually(lambda: credited() == ([64], [4]))
    eventually(lambda: not differences(agent) and credited() == ([16], [1]))
    assert warmed(cold, 1 << 20).blocks_pulled == 1 and stored(cold) == {NEW.namespace: 1}


def test_drain_hands_over_both_layouts(cluster):
    leaving, peer = cluster.start(2, settings={"peer.hand_over_s": 30})
    cluster.connected()
    peer.open(NEW)
    keys = {layout: put(leaving.open(layout), new_keys(4)) for layout in (OLD, NEW)}
    leaving.terminate(60)
    assert [hits(peer.open(layout), keys[layout]) for layout in keys] == [4, 4]
