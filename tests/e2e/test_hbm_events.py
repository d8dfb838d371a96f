"""The index and consumers of the agent's KV events agree with a real vLLM's block table on what is in HBM."""

from __future__ import annotations

import json
import os
import random
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import zmq

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS, cpu_environment, engine_environment, kv_transfer_config
from tests.cluster.agents import AgentProcess, Cluster, eventually
from tests.cluster.kv_consumer import Consumer
from tests.e2e.pair import say

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

ORACLE = Path(__file__).with_name("vllm_hbm_oracle.py")
NAME = f"events-{os.getpid()}"
REQUESTS = int(os.environ.get("E2E_REQUESTS", "0"))
"""Number of extra requests. Each is a prefix of an earlier prompt, and half of them get a new suffix."""
BLOCKS = 40
"""Size of the engine's KV cache in blocks. The prompts need more, which forces evictions."""


class Relay:
    """A ZeroMQ relay between the engine's publisher and the agent that can drop messages."""

    def __init__(self, source: str, target: str) -> None:
        self.dropping = False
        self.dropped = 0
        self._ended = False
        self._context = zmq.Context()
        self._sub, self._pub = self._context.socket(zmq.SUB), self._context.socket(zmq.PUB)
        self._sub.subscribe(b"")
        self._sub.connect(source)
        self._pub.bind(target)
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._ended:
            if self._sub.poll(20):
                frames = self._sub.recv_multipart()
                if self.dropping:
                    self.dropped += 1
                else:
                    self._pub.send_multipart(frames)

    def close(self) -> None:
        self._ended = True
        self._thread.join()
        self._context.destroy(linger=0)


class Engine:
    """A vLLM subprocess that executes one command per input line."""

    def __init__(self, python: Path, model: Path, agent: AgentProcess, directory: Path, connector: Connector) -> None:
        events = {
            "enable_kv_cache_events": True, "publisher": "zmq", "endpoint": f"ipc://{directory}/engine",
            "replay_endpoint": f"ipc://{directory}/engine-replay",
        }  # fmt: skip
        config = {
            "model": str(model), "max_model_len": 4096, "max_num_batched_tokens": 4096, "kv_events_config": events,
            "num_gpu_blocks_override": BLOCKS,
            "kv_transfer_config": kv_transfer_config(agent.socket, NAME, gpu=False, connector=connector),
        }  # fmt: skip
        self._log = directory / "engine.log"
        environment = os.environ | engine_environment() | cpu_environment(2)
        with open(self._log, "a") as log:
            self._process = subprocess.Popen(
                [str(python), str(ORACLE), json.dumps(config)], env=environment,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True,
            )  # fmt: skip
        self._answer("READY")

    def _answer(self, begins: str) -> str:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if line.startswith(begins):
                return line.removeprefix(begins)
        raise AssertionError(f"the engine exited:\n{self._log.read_text()[-4000:]}")

    def execute(self, prompts: list[list[int]] | None) -> set[int]:
        """Run the prompts, or reset the prefix cache if None. Return the hashes of the cached blocks."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(prompts) + "\n")
        self._process.stdin.flush()
        return set(json.loads(self._answer("BLOCKS")))

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()
        for left in Path("/dev/shm").glob(f"vllm_offload_{NAME}.*"):
            left.unlink()


@contextmanager
def killed_on_exit(*engines: Engine) -> Iterator[None]:
    try:
        yield
    finally:
        for engine in engines:
            engine.kill()


@pytest.mark.parametrize("connector", Connector)
def test_index_matches_engine_block_table(
    connector: Connector, cluster: Cluster, vllm_python: Path, model: Path
) -> None:
    directory, rng = cluster.directory, random.Random(7)
    own, own_replay = f"ipc://{directory}/events", f"ipc://{directory}/replay"
    agent = cluster.launch(
        capacity="512MiB",
        settings={
            "events.publish": own, "events.replay": own_replay, "events.subscribe": f"ipc://{directory}/relay",
            "events.subscribe_replay": f"ipc://{directory}/engine-replay",
        },
    ).ready()  # fmt: skip
    shared = [rng.randrange(3, 1000) for _ in range(2 * CHUNK_TOKENS)]
    prompts = [
        shared[: rng.choice((0, 300, 512))] + [rng.randrange(3, 1000) for _ in range(rng.randrange(200, 1500))]
        for _ in range(24)
    ]
    relay = Relay(f"ipc://{directory}/engine", f"ipc://{directory}/relay")
    with Consumer(own, own_replay) as consumer:

        def check(blocks: set[int]) -> None:
            """Assert that the consumer has all of the engine's blocks and the index has its full chunks."""
            eventually(lambda: consumer.replay(consumer.last + 1) or consumer.blocks["GPU"] == blocks, 20.0)
            chunks = 0
            size = CHUNK_TOKENS if connector is Connector.TIER else len(consumer.tokens[min(blocks)])
            for tokens in prompts:
                question = json.dumps({"model": model.resolve().name, "token_ids": tokens}).encode()
                answer = json.loads(agent.http("/query", body=question)[1]).get("default", {})
                in_hbm = answer.get(agent.node, {"GPU": 0})["GPU"]
                assert in_hbm == prefix(consumer, tokens, blocks) // size * size
                chunks += in_hbm // size
            say(f"{len(blocks)} blocks in HBM, {chunks} chunks of the prompts")
            assert chunks or not blocks

        try:
            engine = Engine(vllm_python, model, agent, directory, connector)
            with killed_on_exit(engine):
                check(engine.execute(prompts[:3]))
                check(engine.execute(prompts[3:12]))
                for _ in range(REQUESTS // 100):
                    parts = [rng.choice(prompts[:4])[: rng.randrange(20, 600)] for _ in range(100)]
                    check(engine.execute([each + rng.choices(shared, k=rng.choice((0, 40))) for each in parts]))
                relay.dropping = True
                engine.execute(prompts[12:15])
                eventually(lambda: relay.dropped)
                relay.dropping = False
                check(engine.execute(prompts[15:20]))
                assert agent.metric("p2pkv_events_gaps_total") >= 1
                engine.execute(None)
                check(engine.execute(prompts[20:22]))
            engine = Engine(vllm_python, model, agent, directory, connector)
            with killed_on_exit(engine):
                check(engine.execute(prompts[22:]))
        finally:
            relay.close()


def prefix(consumer: Consumer, tokens: list[int], blocks: set[int]) -> int:
    """Return the length in tokens of the longest prompt prefix that ``blocks`` covers."""
    by_content = {(consumer.parents[each], *consumer.tokens[each]): each for each in blocks}
    size = len(consumer.tokens[next(iter(blocks))])
    parent, have = None, 0
    while (block := by_content.get((parent, *tokens[have : have + size]))) is not None:
        parent, have = block, have + size
    return have
