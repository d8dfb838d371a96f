"""Where shared blocks lie: objects with names, a head and a body each. One contract, a file for each kind of storage.

An object is there whole or not at all, and may be written again. All methods block: they are for threads. What goes
wrong is an OSError whose text says it in the storage's own words.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol
from urllib.parse import urlsplit

from p2pkv.errors import ConfigError

_SERVER: Final = re.compile(r"[\w.-]+:\d{2,5}")


class Entry(NamedTuple):
    """An object: its size in bytes, and when it was used last, as far as the storage knows (Unix seconds)."""

    name: str
    size: int
    used_at: float


class Objects(Protocol):
    """See the module's docstring. Thread-safe."""

    renew_s: float
    """An object that was not renewed for so long is, when it is read."""

    def read(self, name: str, head: memoryview, body: memoryview) -> float | None:
        """Fill both with an object that is as long as they are. Returns when it was renewed last; None: there is no
        such object, or it has another length."""
        ...

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        """Make or replace an object. ``still_good``: asked once ``body`` has been read; False: nothing was written."""
        ...

    def exists(self, name: str) -> bool: ...

    def renew(self, name: str, head: memoryview, body: memoryview) -> None:
        """An object is in use, so it goes later. ``head`` and ``body`` are its content."""
        ...

    def delete(self, names: Sequence[str]) -> None:
        """Those that are not there are no error."""
        ...

    def entries(self) -> Iterator[Entry]:
        """All objects; those that come or go meanwhile may be among them."""
        ...

    def close(self) -> None: ...


def without_password(url: str) -> str:
    """The URL as people may see it."""
    url = re.sub(r"(?<=password=)[^&]+", "***", url)
    user, at, _ = urlsplit(url).netloc.rpartition("@")
    return url.replace(f"{user}@", f"{user.partition(':')[0]}:***@", 1) if at else url


def _refuse_slips(url: str) -> None:
    """What would be taken for something else than was meant."""
    scheme, host, path, *_ = urlsplit(url)
    host, meant = host.rpartition("@")[2], ""
    if _SERVER.fullmatch(url.rsplit("/", 1)[-1]) and "://" not in url:  # a bare host:port, made an absolute path
        meant = f"redis://{url.rsplit('/', 1)[-1]}"
    elif scheme == "file" and host not in ("", "localhost"):
        meant = f"file:///{host}{path}"
    elif scheme == "s3" and ":" in host:
        meant = f"s3:/{path} and AWS_ENDPOINT_URL=http://{host} in the environment"
    if meant:
        raise ConfigError("shared.url names no storage", url=without_password(url), hint=f"Perhaps {meant} is meant.")


def open_objects(url: str) -> Objects:
    """The storage that a URL names, or the directory of a path. Asks nothing of it yet.

    Raises:
        ConfigError: this is no such URL, or its library is missing.
    """
    _refuse_slips(url)
    scheme = urlsplit(url).scheme
    if not scheme or scheme == "file":
        from p2pkv.store.shared.directory import Directory

        return Directory(url if not scheme else urlsplit(url).path)
    try:
        if scheme.startswith(("redis", "valkey", "unix")):
            from p2pkv.store.shared.redis import Redis

            return Redis(url)
        from p2pkv.store.shared.cloud import Cloud

        return Cloud(url)
    except ImportError as error:
        raise ConfigError(
            "the library for this storage is missing", scheme=scheme, hint="pip install 'p2pkv[shared]'"
        ) from error
