"""The shared-storage backend for Redis and Valkey.

Each object is stored as a Redis string, and the server tracks its last access time. The URL may point to a single
server, any node of a Redis Cluster, or a set of Redis Sentinels.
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
from p2pkv.store.shared.destination import ReadBuffer, scatter
from p2pkv.store.shared.objects import FORMAT, ObjectInfo, WrongLength, WrongType

PREFIX: Final = "p2pkv:"
TIMEOUT_S: Final = 10.0
SENTINEL_PORT: Final = 26379
RETRIES: Final = 2
RECONNECT_AFTER: Final = (redis.ConnectionError, redis.TimeoutError, TimeoutError, redis.ReadOnlyError)
"""Redis errors that trigger a reconnect.

ReadOnlyError is included because, after a failover, the old primary keeps its connections open while the host name
resolves to the new primary.
"""
SCAN_COUNT: Final = 1_000
NOT_A_STRING: Final = "a Redis value that is not a string"


class RedisBackend:
    """The :class:`~p2pkv.store.shared.objects.StorageBackend` implementation for Redis and Valkey."""

    renew_s = float("inf")
    is_parallel = False  # a server runs one command at a time
    has_cheap_lookups = True

    def __init__(self, url: str) -> None:
        self._url = url.replace("valkey", "redis", 1) if url.startswith("valkey") else url
        self._options: dict[str, Any] = {
            "socket_timeout": TIMEOUT_S,
            "socket_connect_timeout": TIMEOUT_S,
            "retry": Retry(ExponentialBackoff(), RETRIES, RECONNECT_AFTER),
        }
        self._resolved_client: Any = None
        self._clock_offset_s = time.time() - time.monotonic()
        try:
            connect = _through_sentinels if "sentinel" in urlsplit(url).scheme else redis.Redis.from_url
            self._configured_client: Any = connect(self._url, **self._options)
            pool = self._configured_client.connection_pool
            pool.connection_class(**pool.connection_kwargs)  # does not connect; refuses unknown parameters of the URL
        except (TypeError, ValueError) as error:
            hint = "redis://host:6379/0, rediss:// for TLS, or redis-sentinel://host1:26379,host2:26379/mymaster"
            raise ConfigError("shared.url is not a valid Redis URL", reason=str(error), hint=hint) from error

    @property
    def _client(self) -> Any:
        """The client for the configured server, or for its cluster if the server runs in cluster mode."""
        if self._resolved_client is None:
            try:
                try:
                    clustered = self._configured_client.info("cluster").get("cluster_enabled")
                except redis.exceptions.NoPermissionError:  # INFO is among the "dangerous" commands; this is not
                    clustered = self._configured_client.execute_command("CLUSTER SLOTS")
            except redis.ResponseError:  # a single server, a proxy, or a user without permission
                clustered = False
            self._resolved_client = (
                redis.RedisCluster.from_url(self._url, **self._options) if clustered else self._configured_client
            )
        return self._resolved_client

    def read(self, name: str, head: memoryview, body: ReadBuffer) -> float | None:
        with _as_os_errors():
            try:
                data = self._client.get(PREFIX + name)
            except redis.ResponseError as error:
                if "WRONGTYPE" in str(error):
                    raise WrongType(name, NOT_A_STRING) from error
                raise
        if data is None:
            return None
        if len(data) != len(head) + len(body):
            raise WrongLength(name, len(data))
        scatter(memoryview(data), head, body)
        return self._now()

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        data = bytearray(len(head) + len(body))
        data[: len(head)] = head
        scatter(body, memoryview(data)[len(head) :])
        if not still_good():
            return False
        with _as_os_errors():
            self._client.set(PREFIX + name, memoryview(data))
        return True

    def exists(self, name: str) -> bool:
        with _as_os_errors():
            kind = self._client.type(PREFIX + name)
        if kind not in (b"string", b"none"):
            raise WrongType(name, NOT_A_STRING)
        return bool(kind == b"string")

    def existing(self, names: Sequence[str]) -> list[str]:
        with _as_os_errors():
            pipeline = self._client.pipeline(transaction=False)
            for name in names:
                pipeline.type(PREFIX + name)
            kinds = pipeline.execute()
        return [name for name, kind in zip(names, kinds, strict=True) if kind != b"none"]

    def renew(self, name: str) -> None:
        """Do nothing: reading a key already resets its idle time."""

    def touch(self, names: Sequence[str]) -> None:
        with _as_os_errors():
            if names:
                self._client.touch(*(PREFIX + name for name in names))

    def delete(self, names: Sequence[str]) -> None:
        with _as_os_errors():
            if names:
                self._client.unlink(*(PREFIX + name for name in names))

    def _now(self) -> float:
        """Return a Unix time that never steps. The server reports only idle times, so it need not be accurate."""
        return time.monotonic() + self._clock_offset_s

    def entries(self) -> Iterator[ObjectInfo]:
        with _as_os_errors():
            for server, keys in self._scan("*"):
                idle = _run_for_each_key(server, keys, "OBJECT", "IDLETIME")
                now = int(self._now())  # the server counts whole seconds
                sizes = _run_for_each_key(server, keys, "MEMORY", "USAGE")  # STRLEN would count as a use
                if any(isinstance(size, redis.ResponseError) for size in sizes):
                    sizes = _run_for_each_key(server, keys, "STRLEN")
                for key, size, idle_s in zip(keys, sizes, idle, strict=True):
                    if isinstance(size, int) and size:
                        # A server with an LFU policy reports no idle time, but does its own eviction.
                        used_at = now - idle_s if isinstance(idle_s, int) else self._now()
                        yield ObjectInfo(key.decode("utf-8", "replace").removeprefix(PREFIX), size, used_at)

    def names(self, namespace_folder: str) -> Iterator[str]:
        return self._matching(f"{namespace_folder}/*")

    def find(self, leaf: str) -> Iterator[str]:
        return self._matching(f"{FORMAT}/*/{leaf}")

    def _matching(self, pattern: str) -> Iterator[str]:
        with _as_os_errors():
            for _, keys in self._scan(pattern):
                yield from (key.decode("utf-8", "replace").removeprefix(PREFIX) for key in keys)

    def _scan(self, pattern: str) -> Iterator[tuple[Any, list[bytes]]]:
        """Scan Redis for keys that match a pattern, and yield (client of the server that holds the keys, batch of keys)
        pairs.
        """
        client = self._client
        for server in (
            [client] if client is self._configured_client else map(client.get_redis_connection, client.get_primaries())
        ):
            keys = server.scan_iter(match=PREFIX + pattern, count=SCAN_COUNT)
            while batch := list(itertools.islice(keys, SCAN_COUNT)):
                yield server, batch

    def close(self) -> None:
        self._configured_client.close()
        if self._resolved_client is not None:
            self._resolved_client.close()


def _run_for_each_key(server: Any, keys: Sequence[bytes], *command: str) -> list[object]:
    """Run a command for each key in one pipeline. Return a reply or an error per key."""
    pipeline = server.pipeline(transaction=False)
    for key in keys:
        pipeline.execute_command(*command, key)
    return list(pipeline.execute(raise_on_error=False))


def _through_sentinels(url: str, **options: Any) -> Any:
    """Return a client for the primary that a Redis Sentinel URL names.

    The URL's form is ``redis-sentinel://[user:password@]host[:port],.../name[/db][?sentinel_password=...]``."""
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
