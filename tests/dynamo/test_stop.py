"""A worker saves its pages while Dynamo's own shutdown has yet to stop the engine."""

import pytest

from tests.cluster import switched_agent
from tests.cluster.agents import eventually
from tests.dynamo.stack import BLOCK_TOKENS, START_S, new_prompt

pytestmark = pytest.mark.e2e
PROMPT_BLOCKS = 4


def test_saves_begin_during_dynamo_s_grace_period(new_stack, request):
    with new_stack() as stack:
        request.node.clusters = [stack]
        [agent] = stack.cluster.start(capacity="256MiB", program=switched_agent.PROGRAM)
        switched_agent.set_short(agent.socket, True)
        worker = stack.start_worker(agent, variables={"DYN_GRACEFUL_SHUTDOWN_GRACE_PERIOD_SECS": "3600"})
        stack.start_frontend()
        stack.wait_for(worker)

        def saved_blocks():
            eventually(lambda: not agent.metric("p2pkv_hbm_save_backlog_blocks"))
            return agent.metric("p2pkv_blocks")

        def is_only_in_pages():
            before = saved_blocks()
            prompt = new_prompt(PROMPT_BLOCKS * BLOCK_TOKENS + 8)
            stack.ask(prompt, worker)
            worker.wait_until_shared(prompt)
            return saved_blocks() == before

        eventually(is_only_in_pages, START_S)
        before = saved_blocks()
        worker.child.process.terminate()
        eventually(lambda: saved_blocks() >= before + PROMPT_BLOCKS, 60)
        assert agent.metric("p2pkv_hbm_bytes"), "the engine has stopped"
