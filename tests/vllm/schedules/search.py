"""Runs seeds, and reports the failure of one."""

from __future__ import annotations

import time
import traceback
from collections import Counter
from typing import Final
from unittest.mock import patch

from msgspec.structs import replace

from tests.vllm.schedules.cell import Cell
from tests.vllm.schedules.generate import generate
from tests.vllm.schedules.run import run
from tests.vllm.schedules.scenario import Scenario
from tests.vllm.schedules.shrink import shrink

SHRINK_S: Final = 60.0
SHRINK_PATIENCE_S: Final = 3.0
"""The time that counts as a hang once a seed has failed. Otherwise one attempt would use up the time to shrink."""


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
    deadline = time.monotonic() + shrink_s

    def fails(candidate: Scenario) -> bool:
        return _fails_alike(cell, candidate, failure)

    with patch.object(cell, "patience_s", SHRINK_PATIENCE_S):
        shrunk = shrink(scenario, fails, lambda: time.monotonic() < deadline)
        is_foreign = fails(replace(shrunk, settings=replace(shrunk.settings, connector="none")))
    raise SeedFailed(
        f"seed {seed} failed: {failure!r}\n"
        + "It also fails without p2pkv, so the fault is in vLLM or in this tester.\n" * is_foreign
        + f"Replay it with: python -m tests.vllm.schedules --seed {seed}\n"
        f"Shrunk from {len(scenario.operations)} to {len(shrunk.operations)} operations:\n{shrunk}"
    ) from failure


def _fails_alike(cell: Cell, scenario: Scenario, failure: Exception) -> bool:
    """Run a scenario, and return whether it raises an error with the type and the origin of ``failure``."""
    try:
        run(cell, scenario)
    except Exception as error:
        return _signature(error) == _signature(failure)
    return False


def _signature(error: Exception) -> str:
    origin = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} in {origin.name}, line {origin.lineno}"
