"""The router credits an engine only with blocks of the layout that it reports."""

import pytest

from p2pkv.connectors.link.agent_metric import reported_layout
from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.cluster.layout_versions import NEW, OLD, prompt_keys, put
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask, by

pytestmark = [pytest.mark.cluster]


def test_engines_of_one_node_are_credited_by_layout(cluster):
    [agent] = cluster.start()
    old, new = OLD.replace(model="m"), NEW.replace(model="m", block_tokens=32)
    old_prompt, new_prompt = [*range(4097)], [*range(1, 4098)]
    put(agent.open(old), prompt_keys(old, old_prompt[:1024]))
    put(agent.open(new), prompt_keys(new, new_prompt[:2048]))

    def report(engine, *layouts):
        engine.metrics = f'vllm:p2pkv_agent_node{{node="{agent.node}",cache="m",tenant=""}} 1\n'
        engine.metrics += f"vllm:p2pkv_layout_id {float(reported_layout(layouts))}"

    with Engine("a") as a, Engine("b") as b:
        report(a, old)
        report(b, new)
        with RouterProcess([a.address, b.address], f"peer.seeds={agent.address}") as router:

            def routed(prompt):
                answer = ask(f"{router.url}/v1/completions", {"model": "m", "prompt": prompt})
                return by(answer), *answer[2]["x-p2pkv-why"].split()[:2]

            # A request's own blocks count as cached at its engine for a moment.
            eventually(lambda: routed(old_prompt[:1025]) == ("a", "local=1024", "pulled=0"), 30)
            eventually(lambda: routed(new_prompt[:2049]) == ("b", "local=2048", "pulled=0"), 30)
            report(a, new)  # as after weight updates
            report(b, old)
            # A request between the two scrapes would leave its blocks in the GPU of the wrong engine.
            a.waiting = b.waiting = 1
            eventually(lambda: total(scrape(router.url), "p2pkv_router_engine_waiting") == 2)
            eventually(lambda: routed(old_prompt[:1025]) == ("b", "local=1024", "pulled=0"), 30)
