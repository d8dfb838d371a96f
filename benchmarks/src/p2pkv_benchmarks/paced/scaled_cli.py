"""Runs p2pkv's agent or router with its sizes and speeds of KV transfers scaled like the paced model's KV.

    python -m p2pkv_benchmarks.paced.scaled_cli TOKEN_BYTES COMMAND...

Otherwise one batch would hold a whole arena, and every unmeasured source would seem a thousand times too fast.
"""

from __future__ import annotations

import importlib
import os
import runpy
import sys
from typing import Any, Final

from p2pkv.bench.fleet import pace
from p2pkv_benchmarks.harness import baseline_imports

CONSTANTS: Final = {
    "agent": {
        "p2pkv.agent.hbm.save_queue": ["FETCH_BYTES"],
        "p2pkv.agent.hbm.saves": ["ORDER_BYTES"],
        "p2pkv.agent.peers.link_watch": ["UNKNOWN_LINK_BYTES_PER_S"],
        "p2pkv.agent.peers.probes": ["DISK_ESTIMATE", "PAGES_ESTIMATE"],
        "p2pkv.agent.peers.staging": ["PAGES_ESTIMATE"],
        "p2pkv.agent.placement.write_plan": ["BATCH_BYTES_MAX"],
        "p2pkv.agent.pool.borrow": ["WINDOW_BYTES_MAX"],
        "p2pkv.agent.pool.throughput": ["FIRST_BATCH_BYTES", "BATCH_BYTES_MIN", "SAMPLE_BYTES_MIN"],
        "p2pkv.agent.prefetch.warmup": ["STEP_BYTES_MIN"],
        "p2pkv.agent.tiers.disk": ["BATCH_BYTES_MIN"],
        "p2pkv.agent.tiers.intake": ["BATCH_BYTES_MIN"],
        "p2pkv.fetch.estimates": ["WEIGHT_BYTES", "STREAM_BYTES_PER_S", "AGENT_BYTES_PER_S"],
        "p2pkv.fetch.request": ["EARLY_DELIVERY_BYTES"],
        "p2pkv.fetch.window": ["PART_BYTES_MIN", "UNSURE_BYTES", "LONG_BATCH_BYTES"],
        "p2pkv.store.tier": ["REPORT_BYTES"],
        "p2pkv.transport.io_workers": ["PROGRESS_BYTES"],
    },
    "router": {
        "p2pkv.scheduler.engines.read_rates": ["UNKNOWN"],
        "p2pkv.scheduler.routing.predict": ["HOST_TO_GPU"],
    },
}
"""The constants that count bytes of KV, by command and module. Each is a number, or has a field ``bytes_per_s``."""
FORMER_CONSTANTS: Final = {
    "agent": {
        "p2pkv.agent.pool.moves": ["BATCH_BYTES"],
        "p2pkv.agent.prefetch.warmup": ["STEP_BYTES"],
        "p2pkv.agent.tiers.demotion": ["BATCH_BYTES_MAX"],
        "p2pkv.agent.tiers.write_plan": ["BATCH_BYTES_MAX"],
        "p2pkv.fetch.schedule": ["UNSURE_BYTES", "LONG_BATCH_BYTES"],
    },
}
"""Those of earlier releases that have since been moved or replaced."""


def program(command: str, token_bytes: int, *, to_scale: bool) -> list[str]:
    """Return the interpreter's arguments for ``p2pkv agent`` or ``p2pkv router``."""
    if to_scale:
        return ["-m", __name__, str(token_bytes), command]
    return ["-m", "p2pkv.cli", command]


def scale_constants(command: str, factor: float) -> None:
    """Multiply a command's constants, also in the modules that have already imported them by name."""
    constants = _flatten(CONSTANTS[command])
    if baseline_imports.DIRECTORY_VARIABLE in os.environ:
        constants += _flatten(FORMER_CONSTANTS.get(command, {}))
        constants = [constant for constant in constants if _is_defined(*constant)]
    for module_name, name in constants:
        original = getattr(importlib.import_module(module_name), name)
        loaded = [module for path, module in sys.modules.items() if path.startswith("p2pkv.")]
        for module in loaded:
            if vars(module).get(name) is original:
                setattr(module, name, _scaled(original, factor))


def _flatten(by_module: dict[str, list[str]]) -> list[tuple[str, str]]:
    return [(module_name, name) for module_name, names in by_module.items() for name in names]


def _is_defined(module_name: str, name: str) -> bool:
    """Return whether a module defines a constant. One that it only imports has no annotation there."""
    try:
        return name in importlib.import_module(module_name).__annotations__
    except ModuleNotFoundError:
        return False


def _scaled(value: Any, factor: float) -> Any:
    if isinstance(value, int | float):
        return type(value)(value * factor)
    return value._replace(bytes_per_s=value.bytes_per_s * factor)


if __name__ == "__main__":
    scale = pace.scale(int(sys.argv.pop(1)))
    scale_constants(sys.argv[1], scale)
    runpy.run_module("p2pkv.cli", run_name="__main__")
