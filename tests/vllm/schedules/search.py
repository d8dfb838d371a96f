"""Runs seeds, and reports the failure of one."""

from __future__ import annotations

import time
import traceback
from collections import Counter
from typing import Final

from msgspec.structs import replace

from tests.vllm.schedules.cell import Cell
from tests.vllm.schedules.generate import generate
from tests.vllm.schedules.oracle import WrongKV
from tests.vllm.schedules.run import run
from tests.vllm.schedules.scenario import Scenario
from tests.vllm.schedules.shrink import shrink

SHRINK_S: Final = 60.0


class SeedFailed(AssertionError):
    """A seed has failed. The message has the shrunk scenario, and the command that replays the seed."""


def check_seed(cell: Cell, seed: int, shrink_s: float = SHRINK_S) -> Counter[str]:
    """Run a seed, and return its statistics.

    Raises:
        SeedFailed: its scenario has raised an error.
    """
    scenario = generate(seed)
    try:
        return run(cell, scenario)
    except Exception as error:
        failure = error
    if not isinstance(failure, WrongKV):
        alone = replace(scenario, settings=replace(scenario.settings, connector="none"))
        if _same_failure(cell, alone, failure):
            failure.add_note("It also fails without p2pkv, so the fault is in vLLM or in this tester.")
    deadline = time.monotonic() + shrink_s

    def fails(candidate: Scenario) -> bool:
        nonlocal failure
        repeated = _same_failure(cell, candidate, failure)
        failure = repeated or failure
        return repeated is not None

    shrunk = shrink(scenario, fails, lambda: time.monotonic() < deadline)
    raise SeedFailed(
        f"seed {seed} failed: {failure!r}\n"
        f"Replay it with: python -m tests.vllm.schedules --seed {seed}\n"
        f"Shrunk from {len(scenario.operations)} to {len(shrunk.operations)} operations:\n{shrunk}"
    ) from failure


def _same_failure(cell: Cell, scenario: Scenario, failure: Exception) -> Exception | None:
    """Run a scenario, and return its error if that has the type and the origin of ``failure``."""
    try:
        run(cell, scenario)
    except Exception as error:
        return error if _signature(error) == _signature(failure) else None
    return None


def _signature(error: Exception) -> str:
    origin = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} in {origin.name}, line {origin.lineno}"
