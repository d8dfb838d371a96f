"""Keeps the day's use of ``disk.write_max_per_day`` across restarts. Without a usable file, a new day begins."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from p2pkv.agent.placement import DayUse, WriteBudget
from p2pkv.atomic_files import replace_file
from p2pkv.clock import Moment
from p2pkv.file_threads import FileWriter

log = logging.getLogger(__name__)

FILE: Final = "disk-writes.json"
BYTES_MAX: Final = 1 << 20

_Bytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class _File(msgspec.Struct):
    format: Literal[1]
    saved_at: Moment
    age_s: Annotated[float, msgspec.Meta(ge=0)]
    spent_bytes: _Bytes
    tenants: dict[str, _Bytes]


class WriteBudgetFile:
    """Loads and saves a budget. Used on the event loop, and performs its I/O in threads."""

    def __init__(self, state_dir: Path, budget: WriteBudget) -> None:
        self._path = state_dir / FILE
        self._budget = budget
        self._writer = FileWriter(self._path, self._prepare)
        self._saved_bytes = 0

    async def load(self) -> None:
        """Restore the budget. Call this before the first write."""
        try:
            saved = await asyncio.to_thread(self._read)
        except FileNotFoundError:
            return
        except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
            log.warning("cannot read %s, so disk.write_max_per_day begins a new day: %s", self._path, error)
            return
        file_age_s = max(0.0, Moment.now().since(saved.saved_at))
        self._budget.restore(DayUse(saved.age_s + file_age_s, saved.spent_bytes, saved.tenants))

    def _read(self) -> _File:
        with self._path.open("rb") as file:
            return msgspec.json.decode(file.read(BYTES_MAX), type=_File)

    def tick(self) -> None:
        """Start saving the budget if it has changed. A crash forgets the writes since the last call."""
        if self._budget.snapshot().spent_bytes != self._saved_bytes or self._writer.error:
            self._writer.on_changed()

    async def stop(self) -> None:
        """Save the budget, without waiting for a state directory that hangs."""
        self.tick()
        await self._writer.flush()

    def _prepare(self) -> Callable[[], None]:
        use = self._budget.snapshot()
        self._saved_bytes = use.spent_bytes
        content = msgspec.json.encode(_File(1, Moment.now(), *use))
        return partial(replace_file, self._path, content, sync=os.fdatasync, mode=0o600)
