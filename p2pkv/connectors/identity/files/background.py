"""Identifies an engine's files while it already serves, because hashing a large model takes minutes."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, TypeVar

from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.model import ModelFiles
from p2pkv.connectors.identity.files.record import RECORD_TIMEOUT_S, bounded, in_background
from p2pkv.connectors.identity.files.source import Location, Source

AWAITED_BYTES_MAX: Final = 256 << 20
"""The size up to which a starting engine waits for the hash of its files, which takes a fraction of a second."""
START_WAIT_S: Final = 0.5
"""The time for which it waits otherwise. That is enough if the host knows the files' digests."""
T = TypeVar("T")
U = TypeVar("U")


def start_identifying(files: ModelFiles, revision: str | None, identify: Callable[[], T]) -> Future[T]:
    """Call ``identify`` in the background, and wait for it only as long as an engine's start may."""
    result = in_background(identify)
    concurrent.futures.wait([result], START_WAIT_S)
    if not result.done() and _is_small(files.sources(has_revision=bool(revision))):
        concurrent.futures.wait([result])  # each of its steps has a timeout
    return result


def then(first: Future[T], convert: Callable[[T], U]) -> Future[U]:
    """Return a future of ``convert(first.result())``. It is complete at once if ``first`` is."""
    second: Future[U] = Future()

    def complete(_: Future[T]) -> None:
        try:
            value = convert(first.result())
        except Exception as error:  # raised again in the caller
            second.set_exception(error)
        else:
            second.set_result(value)

    first.add_done_callback(complete)
    return second


def _is_small(sources: list[Source]) -> bool:
    try:
        locations = [bounded(RECORD_TIMEOUT_S, source, lambda it: Location(it, beside=True)) for source in sources]
    except UnknownFiles:
        return False
    return sum(sum(location.listing.sizes.values()) for location in locations) <= AWAITED_BYTES_MAX
