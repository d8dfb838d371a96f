"""Runs p2pkv's agent or router with its sizes and speeds of KV transfers scaled like the paced model's KV.

    python -m p2pkv_benchmarks.paced.scaled_cli TOKEN_BYTES COMMAND...

Otherwise one batch would hold a whole arena, and every unmeasured source would seem a thousand times too fast.
"""

from __future__ import annotations

import ast
import importlib
import runpy
import sys
from pathlib import Path
from typing import Any, Final

import p2pkv
from p2pkv.bench.fleet import pace

CONSTANTS: Final = {
    "agent": {
        "p2pkv.agent.hbm.save_queue": ["FETCH_BYTES"],
        "p2pkv.agent.hbm.saves": ["ORDER_BYTES"],
        "p2pkv.agent.peers.link_watch": ["UNKNOWN_LINK_BYTES_PER_S"],
        "p2pkv.agent.peers.probes": ["DISK_ESTIMATE", "PAGES_ESTIMATE"],
        "p2pkv.agent.peers.staging": ["PAGES_ESTIMATE"],
        "p2pkv.agent.pool.borrow": ["WINDOW_BYTES_MAX"],
        "p2pkv.agent.pool.throughput": ["FIRST_BATCH_BYTES", "BATCH_BYTES_MIN", "SAMPLE_BYTES_MIN"],
        "p2pkv.agent.prefetch.warmup": ["STEP_BYTES_MIN"],
        "p2pkv.agent.tiers.disk": ["BATCH_BYTES_MIN"],
        "p2pkv.agent.tiers.intake": ["BATCH_BYTES_MIN"],
        "p2pkv.fetch.estimates": ["WEIGHT_BYTES", "STREAM_BYTES_PER_S", "AGENT_BYTES_PER_S"],
        "p2pkv.fetch.request": ["EARLY_DELIVERY_BYTES"],
        "p2pkv.fetch.window": ["PART_BYTES_MIN", "UNSURE_BYTES", "LONG_BATCH_BYTES"],
        "p2pkv.store.tier": ["REPORT_BYTES", "BATCH_BYTES_MAX"],
        "p2pkv.transport.io_workers": ["PROGRESS_BYTES"],
    },
    "router": {
        "p2pkv.scheduler.engines.read_rates": ["UNKNOWN"],
        "p2pkv.scheduler.routing.predict": ["HOST_TO_GPU"],
    },
}
"""The constants that count bytes of KV, by command and module. Each is a number, or has a field ``bytes_per_s``."""


def program(command: str, token_bytes: int, *, to_scale: bool) -> list[str]:
    """Return the interpreter's arguments for ``p2pkv agent`` or ``p2pkv router``."""
    if to_scale:
        return ["-m", __name__, str(token_bytes), command]
    return ["-m", "p2pkv.cli", command]


def scale_constants(command: str, factor: float) -> None:
    """Multiply a command's constants, also in the modules that have already imported them by name."""
    for module_name, name in _flatten(_constants()[command]):
        original = getattr(importlib.import_module(module_name), name)
        loaded = [module for path, module in sys.modules.items() if path.startswith("p2pkv.")]
        for module in loaded:
            if vars(module).get(name) is original:
                setattr(module, name, _scaled(original, factor))


def _constants() -> dict[str, dict[str, list[str]]]:
    """Return the constants of the imported p2pkv. Release 1.5.0 contains its own version of this module."""
    released = Path(p2pkv.__file__).parent / "bench" / "paced" / "scaled_cli.py"
    if not released.exists():
        return CONSTANTS
    # Importing it would need the rest of that release's benchmarks.
    for statement in ast.parse(released.read_text()).body:
        match statement:
            case ast.AnnAssign(target=ast.Name(id="CONSTANTS"), value=ast.Dict() as table):
                return dict(ast.literal_eval(table))
    raise SystemExit(f"{released} does not list the constants to scale")


def _flatten(by_module: dict[str, list[str]]) -> list[tuple[str, str]]:
    return [(module_name, name) for module_name, names in by_module.items() for name in names]


def _scaled(value: Any, factor: float) -> Any:
    if isinstance(value, int | float):
        return type(value)(value * factor)
    return value._replace(bytes_per_s=value.bytes_per_s * factor)


if __name__ == "__main__":
    scale = pace.scale(int(sys.argv.pop(1)))
    scale_constants(sys.argv[1], scale)
    runpy.run_module("p2pkv.cli", run_name="__main__")
