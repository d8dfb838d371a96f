"""Starts one paced replica without a router, and sends it requests."""

import asyncio
import contextlib

from p2pkv.bench.fleet import client, kv
from p2pkv.launch import metrics
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import engines
from p2pkv_benchmarks.paced.nodes import Nodes, NodeSpec

PROMPT_TOKENS = 4_096
GPU_TOKENS = 32_000
HOST_TOKENS = 300_000
OUTPUT_TOKENS = 8


@contextlib.contextmanager
def one_node(launcher, logs, cache, layout, gpu_tokens=GPU_TOKENS, hosts=1, **fields):
    engine = engines.EngineSizes(5_000, gpu_tokens, 1_024, layout.block_tokens, layout=layout, hosts=hosts)
    spec = NodeSpec(cache, engine, HOST_TOKENS, to_scale=True, **fields)
    with (
        netns.Network(hosts + 1) as network,
        netns.inside(network.names[-1]),
        contextlib.closing(Nodes(launcher, spec, network, [0], logs)) as nodes,
    ):
        nodes.start()
        yield nodes


def send(nodes, prompts, output_tokens=OUTPUT_TOKENS):
    frontend = client.Frontend([nodes.url(0)], engines.MODEL_NAME)
    bodies = [client.request_body(frontend, prompt, output_tokens, stream=True) for prompt in prompts]

    async def send_all():
        async with client.connect(frontend) as http:
            requests = [client.complete(http, nodes.url(0), body, output_tokens, "") for body in bodies]
            return await asyncio.gather(*requests)

    responses = asyncio.run(send_all())
    assert not any(response.error for response in responses), responses
    return responses


def ask(nodes, prompt, output_tokens=OUTPUT_TOKENS):
    (response,) = send(nodes, [prompt], output_tokens)
    assert response.output == kv.right_output(prompt, output_tokens)
    return response


def evict_from_gpu(nodes):
    for number in range(GPU_TOKENS // PROMPT_TOKENS + 2):
        ask(nodes, client.random_prompt(f"other {number}", PROMPT_TOKENS), 1)


def count(nodes, metric):
    return sum(metrics.scrape(nodes.url(0), metric).values())
