"""Tests of the stats that a router gets from real agents."""

from __future__ import annotations

import contextlib
import json

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.scheduler.engines.read_rates import UNKNOWN
from tests.cluster.agents import Cluster, eventually, make_layout, wait_for_holder
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.forked import run_command
from tests.router.cells import LAYOUT
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask, fallbacks

pytestmark = [pytest.mark.cluster]

BLOCK = 1 << 20
TOKEN = 40 * "t"


def test_router_whose_key_the_agents_refuse_serves_and_says_so(
    cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    for name in ("cell", "other"):
        assert run_command(["keys", "generate", "--file", cluster.directory / name], {}).returncode == 0
    [agent] = cluster.start(settings={"peer.keys": cluster.directory / "cell"})
    agent.open(LAYOUT)
    settings = f"peer.seeds={agent.address}", f"peer.keys={cluster.directory / 'other'}"
    prompt = {"model": "m", "messages": [{"role": "user", "content": 800 * "word "}]}
    with Engine("a") as a, Engine("b") as b, contextlib.ExitStack() as stack:
        router = RouterProcess([a.address, b.address], *settings, program=["-m", "p2pkv.cli"])
        stack.push(router).start()  # it reports ready only after the timeout of its initial sync
        assert ask(f"{router.url}/v1/chat/completions", prompt)[0] == 200
        eventually(lambda: fallbacks(router.url, "hashes_unknown") == 1)
        eventually(lambda: "rejected this node's cell key" in capfd.readouterr().err, 30.0)


def test_router_learns_an_agents_pull_rate_and_drain_state(cluster: Cluster) -> None:
    tokens = cluster.directory / "tokens"
    tokens.write_text(f"operator test {TOKEN}\n")
    tokens.chmod(0o600)
    reader, owner = cluster.start(2, settings={"http.tokens": tokens})
    cluster.connected()
    keys, cache = new_keys(8), reader.open(make_layout(BLOCK))
    assert all(owner.open(make_layout(BLOCK)).put(keys, blocks_of(keys, BLOCK), deadline_ms=10_000))
    wait_for_holder(cache, keys, owner)
    assert all(cache.get_into(keys, [bytearray(BLOCK) for _ in keys], deadline_ms=10_000))
    with (
        Engine("a") as a,
        Engine("b") as b,
        RouterProcess(
            [f"{a.address}={reader.node}", f"{b.address}={owner.node}"], f"peer.seeds={owner.address}"
        ) as router,
    ):

        def pull_rate(engine: Engine) -> float:
            return total(scrape(router.url), "p2pkv_router_pull_bytes_per_second", endpoint=f"http://{engine.address}")

        def engines_reached() -> set[str]:
            answers = [ask(f"{router.url}/v1/completions", {"model": "m", "prompt": "x"}) for _ in range(8)]
            return {json.loads(data)["by"] for _, data, _ in answers}

        eventually(
            lambda: pull_rate(a) not in (pull_rate(b), UNKNOWN.bytes_per_s), 30.0, why="measured, and not its link's"
        )
        b.waiting = 50
        eventually(lambda: engines_reached() == {"a"})
        drain = ask(f"http://127.0.0.1:{reader.http_port}/v1/drain", {}, {"authorization": f"Bearer {TOKEN}"})
        assert drain[0] < 300, drain
        eventually(lambda: engines_reached() == {"b"}, 30.0)
