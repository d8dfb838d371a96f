"""Reports the blocks that a limit or a setting has taken out of use, in the log and for ``p2pkv status``."""

from __future__ import annotations

import logging
import time
from collections import deque
from typing import Final

from p2pkv.types import DEFAULT_TENANT, Layout

log = logging.getLogger(__name__)

RECENT_S: Final = 3_600.0
REPORTS_MAX: Final = 8


class Discards:
    """The latest reports of one component. Thread-safe."""

    def __init__(self) -> None:
        self._reports = deque[tuple[float, str]](maxlen=REPORTS_MAX)

    def report(self, text: str) -> None:
        """Log and remember a sentence that says which blocks, how many, and why."""
        log.warning("%s", text)
        self._reports.append((time.monotonic(), text))

    def recent(self) -> list[str]:
        """Return the reports of the last hour."""
        since = time.monotonic() - RECENT_S
        return [text for reported_at, text in self._reports.copy() if reported_at > since]


def describe_blocks(count: int, layout: Layout) -> str:
    """Return the number of blocks with their model and tenant, for a report."""
    return f"{count} blocks of {layout.model} for tenant {layout.tenant or DEFAULT_TENANT!r}"
