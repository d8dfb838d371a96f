"""The result type of a doctor check, and a runner that isolates the checks from each other's failures."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from p2pkv.errors import P2PKVError


class Status(enum.StrEnum):
    """A check's outcome. OK: no action needed. WARN: works, but degraded. FAIL: the agent would not start."""

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"


class Group(enum.StrEnum):
    """The sections of the doctor report, in display order."""

    RUNTIME = "runtime"
    MEMORY = "memory"
    HOST = "host"
    NETWORK = "network"
    TRANSPORT = "transport"
    ENGINE = "engine"
    TRANSFERS = "transfers"


class Check(msgspec.Struct, frozen=True):
    """The result of one doctor check. ``value`` is the observation; ``hint`` is the suggested fix, if any."""

    name: str
    status: Status
    value: str
    hint: str = ""
    group: Group = Group.HOST


PendingCheck = tuple[Group, str, Callable[[], Check]]
"""A check that has not run yet: its report group, its name, and the function that runs it."""


def ok(value: str) -> Check:
    """Return a passing check result."""
    return Check("", Status.OK, value)


def warn(value: str, hint: str) -> Check:
    """Return a check result for something that works but is slow or limited."""
    return Check("", Status.WARN, value, hint)


def fail(value: str, hint: str) -> Check:
    """Return a failed check result."""
    return Check("", Status.FAIL, value, hint)


def run_checks(checks: Iterable[PendingCheck]) -> list[Check]:
    """Run all checks in order. A check that raises an exception is reported as failed, and the rest still run."""
    found = []
    for group, name, run in checks:
        try:
            check = run()
        except P2PKVError as error:
            check = fail(error.problem, error.hint)
        except Exception as error:  # one broken check must not hide the other results
            check = fail(f"{type(error).__name__}: {error}", "The check raised an unexpected error. Please report it.")
        found.append(msgspec.structs.replace(check, name=name, group=group))
    return found


def read_text(path: Path) -> str:
    """Return the stripped content of a ``/proc`` or ``/sys`` file, or "" if it is missing or unreadable."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def size(count: int) -> str:
    """Format a byte count with binary units, such as ``1.5 GiB``."""
    amount = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if amount < 1024:
            return f"{amount:.0f} {unit}" if amount >= 10 or unit == "B" else f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"
