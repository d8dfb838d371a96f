"""Progress messages, repeated periodically during long steps."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

Progress = Callable[[str], None]
"""Callback that prints one progress line. It may be called from a background thread."""

EVERY_S: Final = 10.0


@contextlib.contextmanager
def working(progress: Progress, what: str) -> Iterator[None]:
    """Print the name of a step, and then its elapsed time every ten seconds until the context exits."""
    started = time.monotonic()
    over = threading.Event()

    def beat() -> None:
        while not over.wait(EVERY_S):
            progress(f"  {what} ... {time.monotonic() - started:.0f} s")

    progress(what)
    heart = threading.Thread(target=beat, name="progress", daemon=True)
    heart.start()
    try:
        yield
    finally:
        over.set()
        heart.join()
