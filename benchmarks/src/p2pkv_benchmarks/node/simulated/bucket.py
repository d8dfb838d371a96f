"""A simulated object store, in place of the client that ``obstore`` creates. Objects are sparse files."""

from __future__ import annotations

import datetime
import itertools
import mmap
import os
import random
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, TypedDict
from unittest.mock import patch

from p2pkv import _native
from p2pkv.store.shared import cloud
from p2pkv_benchmarks.node.simulated.hardware import Channel, Hardware, sleep_until

LATENCY_SIGMA: Final = 0.6
"""Latencies are log-normal. With this, their 99th percentile is four times their median."""
CONTENT_BYTES_MAX: Final = 16 << 10
"""Buffers up to this size, such as headers and notes, are really copied. Larger ones hold KV."""


class Metadata(TypedDict):
    """An object's entry in a listing."""

    path: str
    size: int
    last_modified: datetime.datetime


class Connection:
    """One request's share of a link."""

    def __init__(self, link: Channel, bytes_per_s: float) -> None:
        self._link = link
        self._bytes_per_s = bytes_per_s

    def transfer(self, size_bytes: int) -> None:
        """Wait until both the connection and the link have carried the bytes."""
        now = time.monotonic()
        sleep_until(max(now + size_bytes / self._bytes_per_s, self._link.enqueue(size_bytes, now)))


class Response:
    """A GET whose headers have arrived."""

    def __init__(self, meta: Metadata, body: memoryview, connection: Connection) -> None:
        self.meta = meta
        self._body = body
        self._connection = connection

    def bytes(self) -> memoryview:
        """Wait for the body, and return it."""
        self._connection.transfer(len(self._body))
        return self._body


class Bucket:
    """The part of an ``obstore`` client that p2pkv calls. It serves any number of requests at once. Thread-safe."""

    def __init__(self, directory: Path, hardware: Hardware) -> None:
        self._directory = directory
        self._hardware = hardware
        self._download = Connection(Channel(hardware.network_rate), hardware.connection_rate)
        self._upload = Connection(Channel(hardware.network_rate), hardware.connection_rate)
        self._random = random.Random(0)
        self._block_gets = itertools.count(1)

    def head(self, name: str) -> Metadata:
        """Return an object's metadata, or raise FileNotFoundError."""
        self._wait_for_response()
        return self._metadata(name)

    def get(self, name: str, options: Mapping[str, tuple[int, int]] | None = None) -> Response:
        """Request an object or a range of it, or raise FileNotFoundError."""
        meta = self.head(name)
        is_block = meta["size"] > CONTENT_BYTES_MAX
        if is_block and next(self._block_gets) == self._hardware.slow_get:
            time.sleep(self._hardware.slow_get_s)
        start, end = options["range"] if options else (0, meta["size"])
        body = memoryview(mmap.mmap(-1, max(1, meta["size"]), flags=mmap.MAP_PRIVATE))  # allocated only where written
        if start < CONTENT_BYTES_MAX:
            with (self._directory / name).open("rb", buffering=0) as file:
                file.readinto(body[:CONTENT_BYTES_MAX])
        return Response(meta, body[start:end], self._download)

    def put(self, name: str, parts: Iterable[memoryview], *, use_multipart: bool) -> None:
        """Create or replace an object atomically."""
        path = self._directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = self._directory.with_name(uuid.uuid4().hex)
        with unfinished.open("wb") as file:
            for part in parts:
                if len(part) <= CONTENT_BYTES_MAX:
                    file.write(part)
                else:
                    file.seek(len(part), os.SEEK_CUR)
            size_bytes = file.truncate()
        self._upload.transfer(size_bytes)
        self._wait_for_response()
        unfinished.replace(path)

    def delete(self, names: Sequence[str]) -> None:
        """Delete the objects that exist."""
        self._wait_for_response()
        for name in names:
            (self._directory / name).unlink(missing_ok=True)

    def list(self, prefix: str | None, *, offset: str | None = None, chunk_size: int) -> Iterator[Sequence[Metadata]]:
        """Yield pages of the objects in a folder whose names sort after ``offset``."""
        files = filter(Path.is_file, (self._directory / (prefix or "")).rglob("*"))
        names = sorted(str(path.relative_to(self._directory)) for path in files)
        entries = [self._metadata(name) for name in names if name > (offset or "")]
        for first in range(0, len(entries), chunk_size):
            self._wait_for_response()
            yield entries[first : first + chunk_size]

    def list_with_delimiter(self, prefix: str) -> Mapping[str, Sequence[str]]:
        """Return the folders in a folder."""
        self._wait_for_response()
        folders = filter(Path.is_dir, (self._directory / prefix).glob("*"))
        return {"common_prefixes": [f"{prefix}/{folder.name}" for folder in folders]}

    def _wait_for_response(self) -> None:
        time.sleep(self._hardware.request_s * self._random.lognormvariate(0, LATENCY_SIGMA))

    def _metadata(self, name: str) -> Metadata:
        status = (self._directory / name).stat()
        modified = datetime.datetime.fromtimestamp(status.st_mtime, datetime.UTC)
        return Metadata(path=name, size=status.st_size, last_modified=modified)


def install(hardware: Hardware) -> None:
    """Make ``simulated://DIRECTORY`` a bucket. No real client knows that scheme, so no request can leave the host."""

    def open_bucket(url: str, **options: object) -> Bucket:
        return Bucket(Path(url.removeprefix("simulated://")), hardware)

    def copy_unless_kv(destination: memoryview, source: memoryview) -> bool:
        return len(source) > CONTENT_BYTES_MAX or real_copy(destination, source)

    real_copy = _native.copy
    patch.object(cloud, "from_url", open_bucket).start()
    patch.object(_native, "copy", copy_unless_kv).start()
