"""One request through the router to real vLLM, with a hit from a peer, arrives at an OTLP receiver as one trace."""

import json

import pytest

from tests.cluster.agents import eventually
from tests.cluster.collector import CALLER, new_trace
from tests.e2e.newest import TOKENS, compute_on_a
from tests.e2e.pair import reset_caches, stored_blocks
from tests.router.process import RouterProcess, ask

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

PARENTS = {
    "p2pkv.router.request": "caller",
    "p2pkv.router.prepare": "p2pkv.router.request",
    "p2pkv.router.queue": "p2pkv.router.request",
    "p2pkv.router.pick": "p2pkv.router.request",
    "p2pkv.router.forward": "p2pkv.router.request",
    "llm_request": "p2pkv.router.forward",
    "p2pkv.lookup": "p2pkv.router.forward",
    "p2pkv.load": "p2pkv.router.forward",
    "p2pkv.load.source": "p2pkv.load",
}


@pytest.mark.parametrize("evicted", [False, True], ids=["in the peer's engine", "only in the peer's arena"])
def test_peer_hit_is_one_trace(newest, newest_collector, monkeypatch, evicted):
    collector, (a, b), headers = newest_collector, newest.agents, new_trace()
    prompt, _ = compute_on_a(newest, 10 + evicted)
    if evicted:
        reset_caches(newest.replicas[0])
    for name, value in collector.variables.items():
        monkeypatch.setenv(name, value)
    with RouterProcess([newest.replicas[1].url], f"peer.seeds=127.0.0.1:{a.peer_port}") as router:
        _, body, _ = ask(f"{router.url}/v1/completions", {"model": "demo", "prompt": prompt, "max_tokens": 2}, headers)
        assert json.loads(body)["usage"]["prompt_tokens_details"]["cached_tokens"] == TOKENS
        for name in PARENTS:
            collector.wait(headers, name)

    def total(name, attribute):
        return sum(each.attributes[attribute] for each in collector.trace(headers, name))

    eventually(lambda: total("p2pkv.load", "tokens") == TOKENS)
    spans = collector.trace(headers)
    names = {CALLER: "caller"} | {each.id: each.name for each in spans}
    assert {(each.name, names[each.parent]) for each in spans} == set(PARENTS.items())

    layout, hashes = max(stored_blocks(a).items(), key=lambda item: len(item[1]))
    assert total("p2pkv.lookup", "fetch_tokens") == total("p2pkv.load.source", "tokens") == TOKENS
    assert total("p2pkv.load.source", "bytes") == TOKENS // layout.block_tokens * layout.block_bytes
    assert {each.attributes["node"] for each in collector.trace(headers, "p2pkv.load")} == {b.node}
    for source in collector.trace(headers, "p2pkv.load.source"):
        assert source.values("source", "peer") == ("peer", a.node) and source.attributes["tier"] in ("hbm", "dram")
    exported = b"".join(each.raw.SerializeToString() for each in spans)
    assert not any(key[:8] in exported or key[:8].hex().encode() in exported for key in hashes)
