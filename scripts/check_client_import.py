"""Measure the cost of `import p2pkv.client`, and fail if it is too slow or imports heavy modules.

The cost is the CPU time of an interpreter that imports the module, minus that of one that imports nothing. Other load
only adds time, so the script takes the minimum of interleaved runs, repeating up to RUNS_MAX times until it passes.
"""

from __future__ import annotations

import os
import subprocess
import sys

MODULE = "p2pkv.client"
LIMIT_MS = 100.0
"""CPU time allowed for the import. msgspec accounts for two thirds of the measured time."""
BARE_STARTUP_MULTIPLE = 8
"""On a slow or busy machine, the time limit rises to this multiple of a bare interpreter's startup time."""
MODULES_MAX = 100
"""Modules of other packages that the import may add. Most are the standard library's, and Python 3.15 needs 95."""
RUNS_MAX = 60
HEAVY = (
    "torch", "numpy", "nixl", "nixl_cu12", "nixl_cu13", "vllm", "fastapi", "starlette", "pydantic", "uvicorn", "uvloop",
    "zeroconf", "typer", "prometheus_client", "asyncio",
    *(["dataclasses"] if sys.version_info < (3, 14) else []),  # from 3.14 on, logging imports it
)  # fmt: skip
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
"""Environment of the measured interpreters. Bytecode caching is enabled, as in a normal installation."""


def cost_s(program: str) -> float:
    """Return the user and system CPU time of a fresh interpreter that runs ``program``."""
    child = subprocess.Popen([sys.executable, "-c", program], env=ENVIRONMENT)
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    if child.returncode:
        raise SystemExit(f"error: {program!r} failed")
    return usage.ru_utime + usage.ru_stime


def imports() -> list[str]:
    """Return the modules that importing the client adds to a bare interpreter."""
    program = f"import sys; bare = set(sys.modules); import {MODULE}; print(*sorted(set(sys.modules) - bare))"
    result = subprocess.run(
        [sys.executable, "-c", program], check=True, capture_output=True, text=True, env=ENVIRONMENT
    )
    return result.stdout.split()


def main() -> int:
    """Print the import cost, and return 1 if it exceeds a limit."""
    added = [name for name in imports() if name.partition(".")[0] != "p2pkv"]  # also writes the bytecode cache
    heavy = sorted(set(HEAVY) & set(added))
    bare, full = [cost_s("pass")], [cost_s(f"import {MODULE}")]
    cost_ms = limit_ms = LIMIT_MS
    while cost_ms >= limit_ms and len(full) < RUNS_MAX:
        bare.append(cost_s("pass"))
        full.append(cost_s(f"import {MODULE}"))
        cost_ms, limit_ms = (min(full) - min(bare)) * 1e3, max(LIMIT_MS, BARE_STARTUP_MULTIPLE * min(bare) * 1e3)
    print(
        f"import {MODULE}: {cost_ms:.1f} ms (limit {limit_ms:.0f} ms, {len(full)} runs; a bare interpreter takes "
        f"{min(bare) * 1e3:.1f} ms here), {len(added)} modules (limit {MODULES_MAX})"
    )
    if heavy:
        print(f"error: {MODULE} imports heavy modules: {', '.join(heavy)}", file=sys.stderr)
    if len(added) > MODULES_MAX:
        print(f"error: {MODULE} imports too many modules ({len(added)}): {' '.join(added)}", file=sys.stderr)
    if cost_ms >= limit_ms:
        print(f"error: importing {MODULE} takes {cost_ms:.1f} ms, which exceeds the limit", file=sys.stderr)
    return 1 if heavy or len(added) > MODULES_MAX or cost_ms >= limit_ms else 0


if __name__ == "__main__":
    sys.exit(main())
