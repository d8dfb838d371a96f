"""``p2pkv bench busy``: measure the TTFT of a remote cache hit while the engine that computed the KV blocks is busy,
stopped or dead.

Two real engines run, each with its own agent. The source engine computes prompts. The reader engine then receives the
same prompts, and fetches their blocks from the source engine's agent. TTFT is measured with the source engine in four
states: idle, running a long prefill, stopped and killed.

The idle state is measured both before and after the busy state, so that drift in the machine's speed is not mistaken
for an effect of the busy engine.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Final, Protocol

from p2pkv.bench.harness import report
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_least, at_most, percentile, ratio

PROMPT_TOKENS: Final = 4_096
PULLS: Final = 6
PULLS_QUICK: Final = 2
TTFT_RATIO_MAX: Final = 1.5
SHARE_MIN: Final = 0.95
PHASES: Final = ("idle", "busy", "stopped", "dead")


class PullResult(Protocol):
    """The result of sending a prompt to the reader engine after the source engine has computed the prompt's KV
    blocks."""

    @property
    def ttft_s(self) -> float: ...
    @property
    def prompt_tokens(self) -> int: ...
    @property
    def from_peer_tokens(self) -> int: ...
    @property
    def tokens_match(self) -> bool: ...


class BusyEngines(Protocol):
    """The engines under test. :class:`p2pkv.demo.busy.BusySource` implements this interface."""

    def fill(self, prompts: int) -> None: ...
    def pull(self) -> PullResult: ...
    def busy(self) -> AbstractContextManager[None]: ...
    def rest(self) -> None: ...
    def stop(self) -> None: ...
    def kill(self) -> None: ...


class BusyRow(Row, frozen=True, kw_only=True):
    """Result row for one remote cache hit. ``source`` is the state (idle, busy, stopped or dead) of the engine that
    computed the blocks.
    """

    source: str
    prompt_tokens: int
    ttft_ms: float | None
    from_peer_tokens: int
    tokens_right: bool


def run(engines: BusyEngines, *, quick: bool = False, progress: Progress | None = None) -> Report:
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
    return report.make_report("busy", rows, check_targets(rows), quick=quick)


def make_row(source: str, pulled: PullResult) -> BusyRow:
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
                f"busy.{source}.pulled", share[source], SHARE_MIN, "of the prefix", "lowest share fetched from the peer"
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
