"""Agents and engines keep working while shared storage is unreachable, rejects requests or recovers."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv.cli.checks.base import Status as Checked
from p2pkv.cli.checks.needed import check_shared
from p2pkv.config import Shared
from p2pkv.errors import ConfigError
from p2pkv.store.backoff import ERRORS_IN_A_ROW
from p2pkv.store.shared.blocks import object_name
from p2pkv.store.shared.urls import open_backend, without_password
from p2pkv.types import Status
from tests.cluster.agents import COMMAND, Cluster, eventually, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.storage.agents import BLOCK, LAYOUT, read, start
from tests.storage.servers import BUCKET, RedisServer, s3_server
from tests.storage.stores import get, open_store, put


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as open_store:
        yield open_store


@pytest.mark.parametrize("url", ["s3://no-such-bucket/kv", "redis://127.0.0.1:1/0", "/nowhere/at/all"])
def test_failing_storage_is_a_miss_and_writes_pause(
    url: str, s3: dict[str, str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in s3.items():
        monkeypatch.setenv(name, value)
    store = open_store(url)
    for i in range(ERRORS_IN_A_ROW):
        assert get(store, i) is None and not put(store, i)
    assert store.full and "Writes are paused for" in caplog.text
    assert len(caplog.text) < 1_000, "the storage library's internal details must not be logged"


def test_blocks_survive_a_temporarily_missing_directory(tmp_path: Path) -> None:
    (mount := tmp_path / "mount").mkdir()
    store = open_store(str(mount / "kv"))
    assert put(store, 1)
    away = mount.rename(tmp_path / "away")
    assert get(store, 1) is None and not put(store, 2) and not mount.exists()
    away.rename(mount)
    assert get(store, 1) and put(store, 2)


def test_a_server_that_comes_back_is_used_again(monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_server() as environment:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        store = open_store(f"s3://{BUCKET}")
        assert put(store, 1) and get(store, 1)
    assert get(store, 1) is None
    with s3_server(int(environment["AWS_ENDPOINT_URL"].rpartition(":")[2])):
        assert put(store, 2) and get(store, 2)


@pytest.mark.cluster
def test_agents_keep_serving_during_storage_outage(cluster: Cluster, tmp_path: Path) -> None:
    with RedisServer(tmp_path) as server:
        agent = start(cluster, server.url)
        cache, keys = agent.open(LAYOUT), new_keys(60)
        server.stop()
        for key in keys[:50]:
            assert cache.put([key], blocks_of([key], BLOCK)) == [True]
        assert read(cache, keys[40:50]) == 10 and agent.http("/readyz")[0] == 200
        eventually(lambda: agent.metric("p2pkv_shared_errors_total") >= ERRORS_IN_A_ROW)
        server.start()

        def written() -> bool:  # true once the write pause has ended
            [key] = new_keys(1)
            cache.put([key], blocks_of([key], BLOCK))
            return agent.metric("p2pkv_shared_written_blocks_total") > 0

        eventually(written, 30.0)
        assert cache.put(keys[50:], blocks_of(keys[50:], BLOCK)) == [True] * 10
        assert agent.terminate() == 0
        there = start(cluster, server.url).open(LAYOUT)
        visible(there, keys[50:])
        assert read(there, keys[50:]) == 10


@pytest.mark.cluster
def test_hung_file_system_causes_misses_and_does_not_block_shutdown(cluster: Cluster, tmp_path: Path) -> None:
    agent = cluster.launch(program=COMMAND, settings={"shared.url": tmp_path / "kv", "shared.stop_s": 0}).ready()
    cache, keys = agent.open(LAYOUT), new_keys(3)
    for key in keys:
        path = tmp_path / "kv" / object_name(LAYOUT.namespace, key)
        path.parent.mkdir(parents=True, exist_ok=True)
        os.mkfifo(path)  # opening a FIFO blocks until it has a writer
    visible(cache, keys)
    assert cache.get_statuses(keys, [bytearray(BLOCK) for _ in keys], 1_000).count(Status.OK) == 0
    there = new_keys(2)
    assert cache.put(there, blocks_of(there, BLOCK)) == [True] * 2 and read(cache, there) == 2
    assert agent.terminate() == 0


@pytest.mark.cluster
def test_short_deadline_is_not_a_storage_error_until_the_read_hangs(cluster: Cluster, tmp_path: Path) -> None:
    """Otherwise one engine with short deadlines would disable the tier for all engines."""
    agent = cluster.launch(settings={"shared.url": tmp_path / "kv", "shared.stop_s": 0}).ready()
    cache, [key] = agent.open(LAYOUT), new_keys(1)
    path = tmp_path / "kv" / object_name(LAYOUT.namespace, key)
    path.parent.mkdir(parents=True, exist_ok=True)
    os.mkfifo(path)
    visible(cache, [key])
    began = time.monotonic()
    assert cache.get_into([key], [bytearray(BLOCK)], 500) == [False]
    eventually(lambda: agent.metric("p2pkv_shared_errors_total"), why="the read that hangs is counted")
    assert time.monotonic() - began > 0.9


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("s3:/bucket", "shared.url is not a valid storage"),
        ("ftp://host/x", "shared.url is not a valid storage"),
        ("redis://host:port", "shared.url is not a valid"),
        ("redis://127.0.0.1:1?ssl=true", "shared.url is not a valid Redis.*'ssl'"),
        ("/srv/kv/redis:6379", "shared.url is not a valid storage"),  # what a bare redis:6379 becomes
        ("file://mnt/kv", "shared.url is not a valid storage"),
        ("s3://minio:9000/bucket", "shared.url is not a valid storage"),
    ],
)
def test_invalid_url_is_rejected_with_examples(url: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says) as refused:
        open_backend(url)
    assert "://" in refused.value.hint


@pytest.mark.parametrize(
    "url",
    [
        *(f"redis://kv:12{sign}s3cret@127.0.0.1:1/0" for sign in "/?#[]"),
        "rediss://s3cret/=@127.0.0.1:1",
        "redis-sentinel://:s3cret/@127.0.0.1:1/mymaster",
        "s3://KEY:s3cret@bucket/kv",
        "s3://KEY:a/s3cret@bucket/kv",
    ],
)
def test_a_password_that_would_be_misread_is_refused_and_not_shown(url: str) -> None:
    with pytest.raises(ConfigError, match="the password in") as refused:
        open_backend(url)
    assert "s3cret" not in f"{refused.value} {refused.value.hint} {without_password(url)}"


@pytest.mark.parametrize("url", ["redis://:a@b%2F@127.0.0.1:1", "redis://127.0.0.1:1/0?password=a@b/"])
def test_password_may_contain_other_special_characters(url: str) -> None:
    assert open_backend(url)._configured_client.connection_pool.connection_kwargs["password"] == "a@b/"


def test_without_password_redacts_credentials() -> None:
    assert without_password("redis://s3cret@kv") == "redis://***@kv"
    assert without_password("abfss://container@account/kv") == "abfss://container@account/kv"
    assert without_password("redis://kv:s3cret@10.0.0.7:6379/0") == "redis://kv:***@10.0.0.7:6379/0"
    assert without_password("rediss://:s3cret@kv") == "rediss://:***@kv"
    assert without_password("unix:///kv.sock?password=s3cret&db=1") == "unix:///kv.sock?password=***&db=1"
    assert without_password("s3://bucket/a@b") == "s3://bucket/a@b"


def test_doctor_says_whether_agents_can_write_to_the_storage(tmp_path: Path) -> None:
    for url, status, says in (
        (tmp_path / "kv", Checked.OK, str(tmp_path)),
        (tmp_path / "not" / "mounted", Checked.WARN, "is it mounted?"),
        ("/proc/kv", Checked.WARN, "/proc/kv"),
    ):
        found = check_shared(Shared(url=str(url)), ask=True)
        assert (found.status, says in found.value) == (status, True)
    assert not [file for file in (tmp_path / "kv").rglob("*") if file.is_file()]
