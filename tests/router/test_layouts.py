"""The router credits an engine only with blocks of the layout that it reports."""

import pytest

from p2pkv.connectors.link.agent_metric import reported_layout
from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.cluster.layout_versions import NEW, OLD, prompt_keys, put
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask, by, fallbacks

pytestmark = [pytest.mark.cluster]


def test_engines_of_one_node_are_credited_by_layout(cluster):
    [agent] = cluster.start()
    old, new = OLD.replace(model="m"), NEW.replace(model="m", block_tokens=32)
    old_prompt = [1] * 1025
    other_old_prompt = [2] * 1025
    new_prompt = [3] * 2049
    for layout, prompt in (old, old_prompt), (old, other_old_prompt), (new, new_prompt):
        put(agent.open(layout), prompt_keys(layout, prompt[:-1]))

    def report(engine, *layouts):
        engine.metrics = f'vllm:p2pkv_agent_node{{node="{agent.node}",cache="m",tenant=""}} 1\n'
        engine.metrics += f"vllm:p2pkv_layout_id {float(reported_layout(layouts))}"

    with Engine("a") as a, Engine("b") as b:
        report(a, old)
        report(b, new)
        a.waiting = b.waiting = 1  # shows when the router has scraped both engines
        with RouterProcess([a.address, b.address], f"peer.seeds={agent.address}") as router:

            def routed(prompt):
                answer = ask(f"{router.url}/v1/completions", {"model": "m", "prompt": prompt})
                return by(answer), *answer[2]["x-p2pkv-why"].split()[:2]

            def waiting():
                return total(scrape(router.url), "p2pkv_router_engine_waiting")

            # Each prompt is sent once, because the router also credits an engine with the prompts that it has received.
            eventually(lambda: waiting() == 2)
            assert routed(old_prompt) == ("a", "local=1024", "pulled=0")
            assert routed(new_prompt) == ("b", "local=2048", "pulled=0")
            report(a, new)  # as after weight updates
            report(b, old)
            a.waiting = b.waiting = 0
            eventually(lambda: waiting() == 0)
            assert routed(other_old_prompt) == ("b", "local=1024", "pulled=0")
            assert fallbacks(router.url, "tokens_differ") == 0
