"""The words of a diagnosis: a check's answer, its status, and how checks are run without one stopping the rest."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from p2pkv.errors import P2PKVError


class Status(enum.StrEnum):
    """OK: nothing to do. WARN: works, but slower or in part. FAIL: an agent so configured does not start."""

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"


class Group(enum.StrEnum):
    """Headings of the report, in its order."""

    RUNTIME = "runtime"
    MEMORY = "memory"
    HOST = "host"
    NETWORK = "network"
    TRANSPORT = "transport"
    ENGINE = "engine"
    TRANSFERS = "transfers"


class Check(msgspec.Struct, frozen=True):
    """One finding. ``value`` is what was seen; ``hint`` says what to do and is empty when there is nothing to do."""

    name: str
    status: Status
    value: str
    hint: str = ""
    group: Group = Group.HOST


Listed = tuple[Group, str, Callable[[], Check]]
"""A check before it is run, with the group and the name that its finding gets."""


def ok(value: str) -> Check:
    """Nothing to do."""
    return Check("", Status.OK, value)


def warn(value: str, hint: str) -> Check:
    """Works, but slower or in part."""
    return Check("", Status.WARN, value, hint)


def fail(value: str, hint: str) -> Check:
    """An agent does not start."""
    return Check("", Status.FAIL, value, hint)


def run_checks(checks: Iterable[Listed]) -> list[Check]:
    """Run every check, in order. One that breaks is a failed check that says how, and never stops the others."""
    found = []
    for group, name, look in checks:
        try:
            check = look()
        except P2PKVError as error:
            check = fail(error.problem, error.hint)
        except Exception as error:  # a doctor must not die of what it examines
            check = fail(f"{type(error).__name__}: {error}", "This check itself broke: please report it.")
        found.append(msgspec.structs.replace(check, name=name, group=group))
    return found


def read_text(path: Path) -> str:
    """A small file of ``/proc`` or ``/sys``, stripped; "" when it is not there or may not be read."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def size(count: int) -> str:
    """Bytes as a person reads them: ``1.5 GiB``."""
    amount = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if amount < 1024:
            return f"{amount:.0f} {unit}" if amount >= 10 or unit == "B" else f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"
