"""``p2pkv bench busy``: measure the TTFT of a remote cache hit while the engine that computed the KV blocks is busy,
stopped or dead.

Two real engines run, each with its own agent. The source engine computes prompts. The reader engine then receives the
same prompts, and fetches their blocks from the source engine's agent. TTFT is measured with the source engine in four
states: idle, running a long prefill, stopped and killed.

The idle state is measured both before and after the busy state, so that drift in the machine's speed is not mistaken
for an effect of the busy engine.

The engines are single-threaded and pinned to different cores, and both agents share the reader's cores, so the source
engine never competes with the reader for CPU.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.harness import report
from p2pkv.bench.harness.hosted import engine_overrides
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_least, at_most, percentile, ratio
from p2pkv.errors import ConfigError
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.child import ProcessFailed
from p2pkv.launch.cluster import Cluster, Replica, block_tokens_of, warm
from p2pkv.launch.completions import ANSWER_TOKENS, SUFFIX_TOKENS, complete, prompt_of
from p2pkv.launch.engine import CHUNK_TOKENS, find_vllm_python
from p2pkv.launch.metrics import total
from p2pkv.launch.model import make_model
from p2pkv.launch.procfs import cpu_seconds
from p2pkv.launch.progress import working
from p2pkv.launch.queries import wait_visible

PROMPT_TOKENS: Final = 4_096
PULLS: Final = 6
PULLS_QUICK: Final = 2
TTFT_RATIO_MAX: Final = 1.5
SHARE_MIN: Final = 0.95
PHASES: Final = ("idle", "busy", "stopped", "dead")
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


class BusyRow(Row, frozen=True, kw_only=True):
    """Result row for one remote cache hit. ``source`` is the state (idle, busy, stopped or dead) of the engine that
    computed the blocks.
    """

    source: str
    prompt_tokens: int
    ttft_ms: float | None
    from_peer_tokens: int
    tokens_right: bool


def run(engines: BusySource, *, quick: bool = False, progress: Progress | None = None) -> Report:
    """Run the benchmark of remote cache hits while the engine that computed the KV blocks is idle, busy, stopped or
    dead. The last case kills that engine.
    """
    progress = progress or Progress()
    count = PULLS_QUICK if quick else PULLS
    half = count // 2
    engines.fill(2 * count + 2)
    rows: list[BusyRow] = []

    def pull(source: str, times: int) -> None:
        for _ in range(times):
            rows.append(make_row(source, engines.pull()))
            progress.step("pulls", len(rows), 2 * count + 2)

    pull("idle", half)
    with engines.busy():
        pull("busy", count)
    engines.rest()
    pull("idle", count - half)
    engines.stop()
    pull("stopped", 1)
    engines.kill()
    pull("dead", 1)
    return report.make_report("busy", rows, check_targets(rows), quick=quick, overrides={"engines": engine_overrides()})


def make_row(source: str, pulled: MeasuredPull) -> BusyRow:
    """Convert the measurements of one remote cache hit to a benchmark result row."""
    return BusyRow(
        source=source,
        prompt_tokens=pulled.prompt_tokens,
        ttft_ms=report.rounded(pulled.ttft_s * 1e3),
        from_peer_tokens=pulled.from_peer_tokens,
        tokens_right=pulled.tokens_match,
    )


def check_targets(rows: list[BusyRow]) -> list[Target]:
    """Check the benchmark's pass/fail thresholds for remote cache hits.

    A busy source engine may slow TTFT only by a bounded factor. In every state of the source engine, nearly the whole
    prompt must be fetched from the peer, and the output must match the source engine's output.
    """
    ttft = {
        source: percentile([row.ttft_ms or float("nan") for row in rows if row.source == source], 50)
        for source in PHASES
    }
    share = {
        source: min((row.from_peer_tokens / row.prompt_tokens for row in rows if row.source == source), default=0.0)
        for source in PHASES
    }
    what = "median TTFT of a remote hit, source engine prefilling vs. idle"
    return [
        at_most("busy.ttft_over_idle", ratio(ttft["busy"], ttft["idle"]), TTFT_RATIO_MAX, "x", what),
        *(
            at_least(
                f"busy.{source}.pulled",
                share[source],
                SHARE_MIN,
                "of the prefix",
                f"{source} source: lowest share fetched from the peer",
            )
            for source in PHASES
        ),
        at_most(
            "busy.wrong_answers",
            sum(not row.tokens_right for row in rows),
            0,
            "answers",
            "outputs that differ from the source's",
        ),
    ]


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
        agent: LocalAgent,
        *,
        model: str,
        prompt_tokens: int,
        seed: int,
        progress: Callable[[str], None] = lambda _: None,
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
        before = self._peer_blocks()
        reply = complete(self._reader.url, prompt, max_tokens=ANSWER_TOKENS)
        fetched_tokens = (self._peer_blocks() - before) * block_tokens_of(self._agent)
        return MeasuredPull(reply.ttft_s, self._prompt_tokens, fetched_tokens, reply.tokens == answer)

    def _peer_blocks(self) -> int:
        return round(total(self._agent.metrics(), "p2pkv_get_blocks_total", source="peer"))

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
def busy_source(*, transport: str, model_dir: Path, progress: Callable[[str], None]) -> Iterator[BusySource]:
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
            model=model.resolve().name, prompt_tokens=PROMPT_TOKENS, seed=20_000, progress=progress,
        )  # fmt: skip
