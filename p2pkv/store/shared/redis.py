"""Shared blocks in Redis or Valkey, a string each. The server knows itself when each was used last.

A URL may name a single server, any node of a cluster, or sentinels.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import redis
from redis.backoff import ExponentialBackoff
from redis.retry import Retry

from p2pkv.errors import ConfigError
from p2pkv.store.shared.objects import Entry, WrongLength

PREFIX: Final = "p2pkv:"
TIMEOUT_S: Final = 10.0
SENTINEL_PORT: Final = 26379
RETRIES: Final = 2
RECONNECT_AFTER: Final = (redis.ConnectionError, redis.TimeoutError, TimeoutError, redis.ReadOnlyError)
"""A primary that became a replica keeps its connections, while its name leads to the new one."""
SCAN_COUNT: Final = 1_000
COPY_BYTES: Final = 1 << 20
"""Copied at once: more would keep other threads waiting."""


class Redis:
    """See :class:`~p2pkv.store.shared.objects.Objects`."""

    renew_s = float("inf")

    def __init__(self, url: str) -> None:
        self._url = url.replace("valkey", "redis", 1) if url.startswith("valkey") else url
        self._options: dict[str, Any] = {
            "socket_timeout": TIMEOUT_S,
            "socket_connect_timeout": TIMEOUT_S,
            "retry": Retry(ExponentialBackoff(), RETRIES, RECONNECT_AFTER),
        }
        self._found: Any = None
        try:
            connect = _through_sentinels if "sentinel" in urlsplit(url).scheme else redis.Redis.from_url
            self._named: Any = connect(self._url, **self._options)
            pool = self._named.connection_pool
            pool.connection_class(**pool.connection_kwargs)  # does not connect; refuses unknown parameters of the URL
        except (TypeError, ValueError) as error:
            hint = "redis://host:6379/0, rediss:// for TLS, or redis-sentinel://host1:26379,host2:26379/mymaster"
            raise ConfigError("shared.url names no Redis", reason=str(error), hint=hint) from error

    @property
    def _client(self) -> Any:
        """The named server, or its cluster if it says that it has one."""
        if self._found is None:
            try:
                try:
                    clustered = self._named.info("cluster").get("cluster_enabled")
                except redis.exceptions.NoPermissionError:  # INFO is among the "dangerous" commands; this is not
                    clustered = self._named.execute_command("CLUSTER SLOTS")
            except redis.ResponseError:  # a single server, a proxy, or a user who may not ask
                clustered = False
            self._found = redis.RedisCluster.from_url(self._url, **self._options) if clustered else self._named
        return self._found

    def read(self, name: str, head: memoryview, body: memoryview) -> float | None:
        with _as_os_errors():
            data = self._client.get(PREFIX + name)
        if data is None:
            return None
        if len(data) != len(head) + len(body):
            raise WrongLength(name)
        found = memoryview(data)
        head[:] = found[: len(head)]
        found = found[len(head) :]
        for at in range(0, len(found), COPY_BYTES):
            body[at : at + COPY_BYTES] = found[at : at + COPY_BYTES]
        return time.time()

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        data = bytearray(len(head) + len(body))
        data[: len(head)] = head
        for at in range(0, len(body), COPY_BYTES):
            part = body[at : at + COPY_BYTES]
            data[len(head) + at : len(head) + at + len(part)] = part
        if not still_good():
            return False
        with _as_os_errors():
            self._client.set(PREFIX + name, memoryview(data))
        return True

    def exists(self, name: str) -> bool:
        with _as_os_errors():
            return bool(self._client.exists(PREFIX + name))

    def renew(self, name: str, head: memoryview, body: memoryview, is_whole: Callable[[memoryview], bool]) -> None:
        """To read it was enough."""

    def delete(self, names: Sequence[str]) -> None:
        with _as_os_errors():
            if names:
                self._client.unlink(*(PREFIX + name for name in names))

    def entries(self) -> Iterator[Entry]:
        with _as_os_errors():
            client = self._client
            servers = [client] if client is self._named else map(client.get_redis_connection, client.get_primaries())
            for server, keys in ((each, keys) for each in servers for keys in _scan(each)):
                idle = _ask_of_each(server, keys, "OBJECT", "IDLETIME")
                now = int(time.time())  # the server counts whole seconds
                sizes = _ask_of_each(server, keys, "MEMORY", "USAGE")  # STRLEN would count as a use
                if any(isinstance(size, redis.ResponseError) for size in sizes):
                    sizes = _ask_of_each(server, keys, "STRLEN")
                for key, size, idle_s in zip(keys, sizes, idle, strict=True):
                    if isinstance(size, int) and size:
                        # A server that evicts by frequency does not know the time; it evicts by itself.
                        used_at = now - idle_s if isinstance(idle_s, int) else time.time()
                        yield Entry(key.decode("utf-8", "replace").removeprefix(PREFIX), size, used_at)

    def close(self) -> None:
        self._named.close()
        if self._found is not None:
            self._found.close()


def _scan(server: Any) -> Iterator[list[bytes]]:
    keys = server.scan_iter(match=f"{PREFIX}*", count=SCAN_COUNT)
    while some := list(itertools.islice(keys, SCAN_COUNT)):
        yield some


def _ask_of_each(server: Any, keys: Sequence[bytes], *command: str) -> list[object]:
    """An answer or an error for each key."""
    asked = server.pipeline(transaction=False)
    for key in keys:
        asked.execute_command(*command, key)
    return list(asked.execute(raise_on_error=False))


def _through_sentinels(url: str, **options: Any) -> Any:
    """The primary of ``redis-sentinel://[user:password@]host[:port],.../name[/db][?sentinel_password=...]``."""
    parts = urlsplit(url)
    hosts = [urlsplit(f"//{each}") for each in parts.netloc.rpartition("@")[2].split(",")]
    name, _, db = parts.path.strip("/").partition("/")
    options["ssl"] = parts.scheme.startswith("rediss")
    sentinels: Any = redis.Sentinel(
        [(each.hostname or "", each.port or SENTINEL_PORT) for each in hosts],
        sentinel_kwargs=options | {"password": dict(parse_qsl(parts.query)).get("sentinel_password")},
    )
    user, password = (unquote(each or "") or None for each in (parts.username, parts.password))
    return sentinels.master_for(name or "mymaster", db=int(db or 0), username=user, password=password, **options)


@contextmanager
def _as_os_errors() -> Iterator[None]:
    try:
        yield
    except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
        raise OSError(f"{type(error).__name__}: {error}") from error
