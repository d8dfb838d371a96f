"""Shared blocks in an object store: S3 and what speaks its protocol, Google's, Azure's.

Credentials, region and endpoint come from the environment, as for the clouds' own tools (``AWS_ACCESS_KEY_ID``,
``AWS_ENDPOINT_URL``, ...). An object's age is counted from when it was written, so one that is in use is written again.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from datetime import timedelta
from functools import cached_property, partial
from itertools import pairwise
from typing import TYPE_CHECKING, Final, cast

from obstore.exceptions import BaseError, UnknownConfigurationKeyError
from obstore.store import S3Store, from_url

from p2pkv import _native
from p2pkv.errors import ConfigError
from p2pkv.store.shared.objects import Entry, WrongLength

if TYPE_CHECKING:
    from obstore import GetResult
    from obstore.store import ObjectStore

CHUNK_BYTES: Final = 1 << 20
"""Copied at once: more would keep other threads waiting."""
RANGE_BYTES: Final = 4 << 20
"""Larger blocks are read in ranges, side by side: one connection to an object store is much slower than the link."""
RANGE_THREADS: Final = 32
TIMEOUT_S: Final = 10.0
RETRIES: Final = 3
LIST_CHUNK: Final = 1_000
RENEWING_MAX: Final = 4
"""Objects that are being written again, or wait for it."""
_NO_SUCH_RANGE: Final = "416 Range Not Satisfiable"
_CAUSE: Final = re.compile(r'InvalidCertificate\(\s*(?P<certificate>\w+)|\bOs \{[^}]*message: "(?P<system>[^"]+)"')


class Cloud:
    """See :class:`~p2pkv.store.shared.objects.Objects`."""

    renew_s = 6 * 3_600.0

    def __init__(self, url: str) -> None:
        self._may_renew = threading.Semaphore(RENEWING_MAX)
        self._renewing = ThreadPoolExecutor(1, thread_name_prefix="p2pkv-renew")
        self._ranges = ThreadPoolExecutor(RANGE_THREADS, thread_name_prefix="p2pkv-range")
        endpoints = [os.environ.get(name, "") for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AWS_ENDPOINT_URL_S3")]
        self._open: Callable[..., ObjectStore] = partial(
            from_url,
            url,
            client_options={
                "allow_http": any(each.startswith("http://") for each in endpoints),
                "timeout": timedelta(seconds=TIMEOUT_S),
            },
            retry_config={"max_retries": RETRIES, "retry_timeout": timedelta(seconds=TIMEOUT_S)},
        )
        try:
            self._store = self._open()
        except (BaseError, ValueError) as error:
            hint = (
                "Known are a path, s3://bucket/prefix, gs://bucket/prefix, az://container/prefix and redis://host:6379."
            )
            raise ConfigError("shared.url names no storage", reason=_short(error), hint=hint) from error

    def read(self, name: str, head: memoryview, body: memoryview) -> float | None:
        size = len(head) + len(body)
        first, *others = pairwise([0, *range(len(head) + RANGE_BYTES, size, RANGE_BYTES), size])

        def read_range(span: tuple[int, int]) -> bool:
            return _fill(
                self._store.get(name, options={"range": span}), body[span[0] - len(head) : span[1] - len(head)]
            )

        with _as_os_errors(), contextlib.suppress(FileNotFoundError):
            try:
                found = self._store.get(name, options={"range": first} if others else None)
            except BaseError as error:
                if _NO_SUCH_RANGE in str(error):  # the object is empty
                    raise WrongLength(name) from error
                raise
            if found.meta["size"] != size:
                raise WrongLength(name)
            reads = [self._ranges.submit(read_range, span) for span in others]
            try:
                whole = _fill(found, head, body[:RANGE_BYTES])
            finally:
                wait(reads)  # they write into the caller's memory
            if whole and all(each.result() for each in reads):
                return found.meta["last_modified"].timestamp()
        return None

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        copy = _copy_of(body)  # during an upload the slot may become another block's
        if not still_good():
            return False
        self._upload(name, head, copy)
        if still_good():
            return True
        self.delete([name])  # whoever deleted the block during the upload found no object
        return False

    def _upload(self, name: str, head: bytes, body: memoryview) -> None:
        parts = [memoryview(head)] + [body[at : at + CHUNK_BYTES] for at in range(0, len(body), CHUNK_BYTES)]
        with _as_os_errors():  # in one request: no half uploads are left behind
            self._store.put(name, iter(cast(list[bytes], parts)), use_multipart=False)

    def exists(self, name: str) -> bool:
        with _as_os_errors():
            try:
                self._store.head(name)
            except FileNotFoundError:
                return False
            return True

    def renew(self, name: str, head: memoryview, body: memoryview, is_whole: Callable[[memoryview], bool]) -> None:
        if not self._may_renew.acquire(blocking=False):
            return  # the next reader does it
        copy = _copy_of(body)  # the reader does not wait, and its memory is soon another block's
        self._renewing.submit(self._renew, name, bytes(head), copy, is_whole)

    def _renew(self, name: str, head: bytes, copy: memoryview, is_whole: Callable[[memoryview], bool]) -> None:
        try:
            with contextlib.suppress(OSError):  # as when there is no time for it
                # Not all stores have conditional writes, so a delete during the upload itself is undone.
                if is_whole(copy) and self.exists(name):
                    self._upload(name, head, copy)
        finally:
            self._may_renew.release()

    def delete(self, names: Sequence[str]) -> None:
        with _as_os_errors(), contextlib.suppress(FileNotFoundError):
            try:
                self._store.delete(names)
            except BaseError:  # some that speak S3 have no request that deletes many objects
                if self._one_by_one is None:
                    raise
                self._one_by_one.delete(names)

    @cached_property
    def _one_by_one(self) -> ObjectStore | None:
        """The same bucket, with a request for each object that is deleted."""
        with contextlib.suppress(UnknownConfigurationKeyError):  # an older obstore
            if isinstance(self._store, S3Store):
                return self._open(disable_bulk_delete=True)
        return None

    def entries(self) -> Iterator[Entry]:
        with _as_os_errors():
            for chunk in self._store.list(chunk_size=LIST_CHUNK):
                for each in chunk:
                    yield Entry(each["path"], each["size"], each["last_modified"].timestamp())

    def close(self) -> None:
        self._renewing.shutdown(wait=False, cancel_futures=True)
        self._ranges.shutdown(wait=False)


def _copy_of(body: memoryview) -> memoryview:
    """Made without the GIL."""
    copy = memoryview(mmap.mmap(-1, max(1, len(body)), flags=mmap.MAP_PRIVATE))[: len(body)]
    _native.copy(copy, body)
    return copy


def _fill(found: GetResult, *places: memoryview) -> bool:
    """Write an answer into these, one after another. Returns whether it fills them."""
    left = [place for place in reversed(places) if place]
    for chunk in found.stream(min_chunk_size=CHUNK_BYTES):
        data = memoryview(chunk)
        while data and left:
            place = left.pop()
            length = min(len(data), len(place), CHUNK_BYTES)
            place[:length], data = data[:length], data[length:]
            if length < len(place):
                left.append(place[length:])
    return not left


@contextmanager
def _as_os_errors() -> Iterator[None]:
    try:
        yield
    except (BaseError, OSError) as error:
        raise OSError(_short(error)) from error


def _short(error: Exception) -> str:
    """Without the library's inner life, which follows after an empty line, but for why no connection was made."""
    said, _, inner = str(error).partition("\n\n")
    if (cause := _CAUSE.search(inner)) is None:
        return said
    if cause["certificate"] == "UnknownIssuer":
        return f"{said}: its certificate is of an unknown authority; name the authority's file in SSL_CERT_FILE"
    return f"{said}: {cause['system'] or 'invalid certificate, ' + cause['certificate']}"
