"""The conformance test cases for KV connectors. Each case checks that the blocks loaded through the connector match the
expected KV data of the prompt.
"""

from __future__ import annotations

import contextlib
import hashlib
import random
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, Final

from p2pkv.launch.agent import LocalAgent
from p2pkv.testing.cell import Cell, metric, wait_until
from p2pkv.testing.contract import BLOCK_BYTES, BLOCK_TOKENS, NotConformant, Prompt, Setup, Start

BLOCKS: Final = 6
SMALL_ARENA_BLOCKS: Final = 256
DEADLINE_MS: Final = 200
HANGS_S: Final = 8.0
"""Timeout in seconds after which a prefill is considered hung.

It is long enough for several connector calls to time out in sequence on a busy machine.
"""


def _expect(holds: object, failure: str) -> None:
    if not holds:
        raise NotConformant(failure)


class _Engine:
    def __init__(self, start: Start, setup: Setup) -> None:
        self._salt = repr((setup.model, setup.revision, setup.dtype)).encode()
        self._replica = start(setup)
        self._open = True

    def loads(self, tokens: list[int]) -> int:
        """Prefill a prompt, verify the loaded blocks, and return how many were loaded."""
        ends = range(BLOCK_TOKENS, len(tokens), BLOCK_TOKENS)
        blocks = [hashlib.shake_128(self._salt + bytes(tokens[:end])).digest(BLOCK_BYTES) for end in ends]
        try:
            loaded = list(self._replica.prefill(Prompt(list(tokens), blocks)))
        except Exception as error:
            raise NotConformant(f"an exception reached the engine: {error!r}") from error
        _expect(loaded == blocks[: len(loaded)], "the engine got wrong KV")
        return len(loaded)

    def close(self) -> None:
        if self._open:
            self._open = False
            self._replica.close()


class _Trial(contextlib.ExitStack):
    """The context of one conformance test case. Each case uses a unique model name, so that cases do not share KV
    blocks.
    """

    def __init__(self, start: Start, cell: Cell) -> None:
        super().__init__()
        self._start = start
        self._model = uuid.uuid4().hex
        self._random = random.Random(0)
        self.cell = cell

    def engine(self, agent: LocalAgent, **changes: Any) -> _Engine:
        engine = _Engine(self._start, Setup(agent.socket, self._model)._replace(**changes))
        self.callback(engine.close)
        return engine

    def tokens(self, blocks: int = BLOCKS) -> list[int]:
        return self._random.choices(range(2, 128), k=blocks * BLOCK_TOKENS + 1)

    def stored(self, engine: _Engine | None = None) -> list[int]:
        """Prefill a new random prompt through agent ``a``, and return the prompt's tokens.

        Blocks until the prompt's KV blocks are stored and appear in the block index of agent ``b``.
        """
        self.cell.wait_for_gossip()  # it compares counts, in which earlier deletions could offset the new blocks
        tokens, before = self.tokens(), metric(self.cell.a, "p2pkv_blocks")
        _expect((engine or self.engine(self.cell.a)).loads(tokens) == 0, "blocks of a new prompt were loaded")
        wait_until(lambda: metric(self.cell.a, "p2pkv_blocks") >= before + BLOCKS, "a prompt's blocks are not stored")
        self.cell.wait_for_gossip()
        return tokens


def _round_trip(trial: _Trial) -> None:
    tokens = trial.stored()
    _expect(trial.engine(trial.cell.b).loads(tokens) == BLOCKS, "another node's replica does not get all blocks")
    _expect(trial.engine(trial.cell.a).loads(tokens) == BLOCKS, "the same node's replica does not get all blocks")


def _prefix_match(trial: _Trial) -> None:
    tokens, reader = trial.stored(), trial.engine(trial.cell.b)
    _expect(reader.loads(tokens[: 2 * BLOCK_TOKENS + 1]) == 2, "a shorter prompt does not get its blocks")
    for block in (3, 0):
        other = list(tokens)
        other[block * BLOCK_TOKENS + 5] ^= 1
        _expect(reader.loads(other) == block, f"a prompt that differs in block {block} does not get the earlier blocks")
    _expect(reader.loads(tokens[:-1] + trial.tokens(2)) == BLOCKS, "a longer prompt does not get its prefix")
    _expect(reader.loads(tokens[BLOCK_TOKENS:]) == 0, "blocks are found at other positions")


def _failure_is_recompute(trial: _Trial) -> None:
    holder, reader = trial.engine(trial.cell.a), trial.engine(trial.cell.b)
    tokens = trial.stored(holder)
    with trial.cell.killed(trial.cell.a):
        _expect(reader.loads(tokens) == 0, "blocks of a dead node were loaded")
        holder.loads(trial.tokens())
        trial.engine(trial.cell.a).loads(trial.tokens())
        trial.close()


def _restart(trial: _Trial) -> None:
    tokens = trial.stored(first := trial.engine(trial.cell.a))
    first.close()
    second, reader = trial.engine(trial.cell.a), trial.engine(trial.cell.b)
    _expect(second.loads(tokens) == BLOCKS, "an engine that has restarted does not get its blocks")
    with trial.cell.killed(trial.cell.b):
        pass
    wait_until(
        lambda: reader.loads(trial.stored(second)) == BLOCKS, "an engine does not reconnect to its restarted agent"
    )


def _layout_mismatch(trial: _Trial) -> None:
    tokens = trial.stored()
    for name, value in {"model": uuid.uuid4().hex, "revision": "2", "dtype": "bfloat16"}.items():
        _expect(trial.engine(trial.cell.b, **{name: value}).loads(tokens) == 0, f"KV of another {name} was loaded")


def _deadline(trial: _Trial) -> None:
    holder = trial.engine(trial.cell.a)
    for agent, which in ((trial.cell.a, "a peer"), (trial.cell.b, "its agent")):
        tokens, reader = trial.stored(holder), trial.engine(trial.cell.b, deadline_ms=DEADLINE_MS)
        with ThreadPoolExecutor(1) as thread, trial.cell.stopped(agent):
            prefill = thread.submit(reader.loads, tokens)
            _expect(wait([prefill], HANGS_S).done, f"an engine hangs while {which} is unresponsive")
        prefill.result()


def _concurrency(trial: _Trial) -> None:
    engines = [trial.engine(agent) for agent in (trial.cell.a, trial.cell.b) * 2]
    prefix = trial.stored(engines[0])[:-1]
    prompts = [prefix + trial.tokens(2) for _ in range(10)]
    with ThreadPoolExecutor(len(engines)) as threads:
        least = min(threads.map(lambda engine: min(map(engine.loads, prompts)), engines))
    _expect(least >= BLOCKS, "hits are lost while replicas load and store the same blocks")


def _metrics(trial: _Trial) -> None:
    tokens, reader = trial.stored(), trial.engine(trial.cell.b)
    before = metric(trial.cell.b, "p2pkv_get_bytes_total")
    size = reader.loads(tokens) * BLOCK_BYTES
    counted = metric(trial.cell.b, "p2pkv_get_bytes_total") - before
    _expect(size <= counted < 1.5 * size, f"the agent counts {counted:.0f} bytes for {size} that were loaded")
    wait_until(lambda: not metric(trial.cell.b, "p2pkv_leases"), "leases are not released")


def _full_arena(trial: _Trial) -> None:
    agent = trial.enter_context(trial.cell.lone_agent(SMALL_ARENA_BLOCKS * BLOCK_BYTES))
    writer, length = trial.engine(agent), 2 * BLOCKS + 1
    prompts = [trial.tokens(length) for _ in range(SMALL_ARENA_BLOCKS // length + 1)]

    def wait_for_stores(blocks: int) -> None:
        wait_until(lambda: metric(agent, "p2pkv_put_blocks_total", result="stored") >= blocks, "blocks are not stored")

    for number, tokens in enumerate(prompts):
        for turn in (BLOCKS, length):
            writer.loads(tokens[: turn * BLOCK_TOKENS + 1])
            wait_for_stores(number * length + turn)
    writer.close()
    # One prompt may have had all evictions. Asking only for the rest stores nothing, and so evicts nothing more.
    reader, kept = trial.engine(agent), length - (len(prompts) * length - SMALL_ARENA_BLOCKS)
    for tokens in prompts:
        loaded = reader.loads(tokens[: kept * BLOCK_TOKENS + 1])
        _expect(loaded == kept, f"a full arena evicted block {loaded} of a prompt before the later blocks")


CASES: Final[dict[str, Callable[[_Trial], None]]] = {
    case.__name__[1:]: case
    for case in (
        _round_trip, _prefix_match, _metrics, _layout_mismatch, _concurrency, _deadline,
        _failure_is_recompute, _restart, _full_arena,
    )
}  # fmt: skip


def check(case: str, start: Start, cell: Cell) -> None:
    """Run one conformance test case from :data:`CASES`. ``start`` is a factory that creates the simulated engines under
    test.

    Raises:
        NotConformant: the connector failed the test case. The message describes the failure.
    """
    with _Trial(start, cell) as trial:
        CASES[case](trial)
