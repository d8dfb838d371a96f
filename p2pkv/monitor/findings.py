"""Defines findings, which describe the problems that agents and routers report to operators."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.wire.peer import DIAGNOSTICS_MAX

ERROR: Final = "error"
WARNING: Final = "warning"
NOTE: Final = "note"
NOT_HELD: Final = "not held"
"""The kind of a router's problem that loses nothing: requests wait inside engines, as they would without the router."""
NAMED_MAX: Final = 4
"""Maximum number of nodes, seeds or models listed in one finding."""


class Finding(msgspec.Struct, frozen=True):
    """A problem that a node reports to operators, with the recommended action in ``todo``.

    ``name`` is the title of the finding's section in docs/runbook.md.
    """

    name: str
    level: Annotated[
        str, Meta(description="error: blocks or cache hits are being lost; warning: they may be; note: information.")
    ]
    text: str
    todo: str


def as_findings(problems: Sequence[tuple[str, str]]) -> list[Finding]:
    """Convert a router's problems, given as (kind, message) pairs, to diagnostic findings.

    If there are too many problems for one response, the excess is replaced by a single finding that gives their count.
    """
    shown = [(NOTE if kind == NOT_HELD else WARNING, f"{message} ({kind})") for kind, message in problems]
    if len(shown) > DIAGNOSTICS_MAX:
        shown[DIAGNOSTICS_MAX - 1 :] = [(WARNING, f"{len(shown) - DIAGNOSTICS_MAX + 1} more problems")]
    return [Finding("router-degraded", level, text, "The router's log has the details.") for level, text in shown]


def abbreviate(names: Sequence[str], separator: str = ", ") -> str:
    """Join the first ``NAMED_MAX`` names, and append "and N more" if any names were omitted."""
    return separator.join(names[:NAMED_MAX]) + (f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else "")
