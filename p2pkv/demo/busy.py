"""Runs two vLLM replicas for ``p2pkv bench busy``. The reader replica fetches KV blocks that the source replica
computed, while the source is busy, suspended or killed.

The engines are single-threaded and pinned to different cores, and both agents share the reader's cores. The source
engine therefore never competes with the reader for CPU, so any slowdown of the reader is caused by p2pkv's design and
not by CPU contention.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.harness.processes import ProcessFailed, cpu_seconds
from p2pkv.demo.cluster import CHUNK_TOKENS, AgentNode, Cluster, Replica, find_vllm_python, make_model
from p2pkv.demo.measure import complete, prompt_of, wait_visible
from p2pkv.demo.progress import Progress, working
from p2pkv.demo.run import ANSWER_TOKENS, SUFFIX_TOKENS, measure_run, warm
from p2pkv.errors import ConfigError

LONG_TOKENS: Final = 14_000
"""Prompt length in tokens that keeps a single-core engine busy in one prefill step for more than a minute."""
CAPACITY: Final = "3GiB"
"""Cache capacity of each agent in the benchmark. It is large enough that no prompt's KV blocks are evicted before the
reader fetches them.

With the demo's model, 14 prompts of 4,096 tokens take 0.9 GiB, and each long prefill adds 0.2 GiB.
"""
PREFILL_STARTED_CPU_S: Final = 1.0
"""CPU time in seconds that the source engine must spend on a request before the benchmark assumes that prefill has
started. Tokenizing and queueing take less than this.
"""
PREFILL_START_TIMEOUT_S: Final = 60.0
PREFILL_END_TIMEOUT_S: Final = 300.0


class Pinning(NamedTuple):
    """The CPU lists, in ``taskset`` format, to which the benchmark pins its processes. ``source`` is for the engine
    that computes the prompts, and ``others`` is for all other processes. An empty string means no pinning.
    """

    source: str = ""
    others: str = ""


class MeasuredPull(NamedTuple):
    """Measurements of one request to the reader replica, for a prompt that the source replica has already computed.
    ``tokens_match`` is True if both replicas generated identical output tokens.
    """

    ttft_s: float
    prompt_tokens: int
    from_peer_tokens: int
    tokens_match: bool


def pinning() -> Pinning:
    """Assign the first CPU core to the engine that computes the benchmark's prompts, and the remaining cores to all
    other processes. If only one core is available, no process is pinned.
    """
    first, *others = sorted(os.sched_getaffinity(0))
    return Pinning(str(first), ",".join(map(str, others))) if others else Pinning()


class BusySource:
    """A benchmark driver that computes prompts on a source replica and then sends the prompts to a reader replica. In
    between, it can keep the source busy, suspend it or kill it.

    Args:
        agent: the reader replica's agent.
        prompt_tokens: length of each shared prefix, rounded down to whole KV blocks.
        seed: initial random seed for generating prompts. The generated prompts must not be cached in the cluster yet.
    """

    def __init__(
        self,
        source: Replica,
        reader: Replica,
        agent: AgentNode,
        *,
        model: str,
        prompt_tokens: int,
        seed: int,
        progress: Progress = lambda _: None,
    ) -> None:
        self._source, self._reader, self._agent, self._model = source, reader, agent, model
        self._prompt_tokens = prompt_tokens // CHUNK_TOKENS * CHUNK_TOKENS
        self._seed = seed
        self._progress = progress
        self._filled: list[tuple[list[int], list[int]]] = []  # prompts not pulled yet, with their answers
        self._long: threading.Thread | None = None

    def fill(self, prompts: int) -> None:
        """Compute new prompts on the source replica, and wait until their KV blocks appear in the block index of the
        reader replica's agent.
        """
        with working(self._progress, f"computing {prompts} prompts of {self._prompt_tokens} tokens on the source"):
            for _ in range(prompts):
                self._seed += 1
                prompt = prompt_of(self._seed, self._prompt_tokens + SUFFIX_TOKENS)
                answer = complete(self._source.url, prompt, max_tokens=ANSWER_TOKENS).tokens
                wait_visible(self._agent.http, self._model, prompt, self._prompt_tokens)
                self._filled.append((prompt, answer))

    def pull(self) -> MeasuredPull:
        """Send the reader replica the next prompt that the source replica has computed, and return the TTFT and the
        number of tokens loaded from the peer.
        """
        prompt, answer = self._filled.pop(0)
        run = measure_run(0, "pulled", "B", self._reader, self._agent, prompt)
        return MeasuredPull(run.ttft_s, self._prompt_tokens, run.from_peer_tokens, run.tokens == answer)

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """A context manager that keeps the source engine busy with one long prefill. Call :meth:`rest` afterwards to
        wait for the prefill to end.

        Raises:
            ProcessFailed: the prefill did not start, or finished before the ``with`` block exited.
        """
        self._seed += 1
        prompt = prompt_of(self._seed, LONG_TOKENS)
        pid = self._source.child.pid
        before = cpu_seconds(pid)
        self._long = threading.Thread(
            target=_send_long_prompt, args=(self._source.url, prompt), name="long prefill", daemon=True
        )
        self._long.start()
        deadline = time.monotonic() + PREFILL_START_TIMEOUT_S
        while cpu_seconds(pid) - before < PREFILL_STARTED_CPU_S:
            if time.monotonic() > deadline:
                raise ProcessFailed("the source engine did not start the long prefill in time")
            time.sleep(0.02)
        yield
        if not self._long.is_alive():
            raise ProcessFailed("the long prefill finished before the measurement did, so the result is invalid")

    def rest(self) -> None:
        """Wait until the source engine has finished the long prefill."""
        if self._long is not None:
            with working(self._progress, "waiting for the long prefill"):
                self._long.join(PREFILL_END_TIMEOUT_S)

    def stop(self) -> None:
        """Send SIGSTOP to all processes of the source engine."""
        self._source.child.signal(signal.SIGSTOP)

    def kill(self) -> None:
        """Send SIGKILL to all processes of the source engine."""
        self._source.child.kill()


def _send_long_prompt(url: str, prompt: list[int]) -> None:
    # The engine may be killed while the request is in flight.
    with contextlib.suppress(OSError, http.client.HTTPException, ProcessFailed):
        complete(url, prompt, max_tokens=1)


@contextlib.contextmanager
def busy_source(*, transport: str, prompt_tokens: int, model_dir: Path, progress: Progress) -> Iterator[BusySource]:
    """Context manager that starts two agents and two vLLM engines, pins them to CPU cores and warms up the engines. All
    processes are stopped on exit.

    Raises:
        ConfigError: the host has only one core, or vLLM is not installed.
        ProcessFailed: an agent or engine did not start.
    """
    cores = pinning()
    if not cores.source:
        raise ConfigError("this benchmark needs at least two cores: one for the source engine and one for the rest")
    python = find_vllm_python()
    model = make_model(python, model_dir, progress)
    with Cluster(
        python=python,
        model=model,
        transport=transport,
        capacity=CAPACITY,
        threads=1,
        progress=progress,
        engines_may_be_stopped=True,
    ) as cluster:
        progress("starting two agents and two vLLM replicas")
        cluster.start_agents(2, cores=cores.others)
        source = cluster.start_replica(cluster.agents[0], name="replica A", cores=cores.source)
        reader = cluster.start_replica(cluster.agents[1], name="replica B", cores=cores.others)
        cluster.wait_for(source, reader)
        warm(source, reader, progress=progress)
        yield BusySource(
            source, reader, cluster.agents[1],
            model=model.resolve().name, prompt_tokens=prompt_tokens, seed=20_000, progress=progress,
        )  # fmt: skip
