"""Shared storage on Redis: cluster mode, Sentinel, failover, restricted users and full servers."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis

from p2pkv.launch.ports import free_ports
from p2pkv.store.backoff import ERRORS_IN_A_ROW
from p2pkv.store.shared.blocks import SharedStore, object_name
from p2pkv.store.shared.redis import PREFIX
from p2pkv.store.shared.urls import open_backend
from tests.cluster.agents import eventually
from tests.storage.servers import redis_program
from tests.storage.stores import SIZE, SPACE, get, key, put

Start = Callable[..., int]
FEW_RIGHTS = "user kv on >secret ~p2pkv:* +@all -@dangerous -@admin"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Yield a function that starts a server with the given configuration lines and returns its port."""
    with ExitStack() as servers:

        def server(*lines: str) -> int:
            port, bus = free_ports(2)
            file, log = tmp_path / f"{port}.conf", tmp_path / f"{port}.log"
            own = [f"port {port}", f"cluster-port {bus}", f"cluster-config-file {port}.nodes", 'save ""']
            file.write_text("\n".join(["bind 127.0.0.1", *own, *lines]))
            mode = ["--sentinel"] * any(line.startswith("sentinel") for line in lines)
            with log.open("wb") as output:
                process = subprocess.Popen([redis_program(), file, *mode], cwd=tmp_path, stdout=output)
            servers.callback(servers.enter_context(process).kill)
            eventually(lambda: ("+monitor" if mode else "Ready to accept") in log.read_text(), 30.0)
            return port

        yield server


def check_storage(url: str) -> None:
    names, head, body = [f"block-{i}" for i in range(20)], bytearray(2), bytearray(4)
    with closing(open_backend(url)) as objects:
        assert all(objects.write(name, b"he", memoryview(b"body"), lambda: True) for name in names)
        assert all(objects.read(name, memoryview(head), memoryview(body)) for name in names) and body == b"body"
        objects.delete(names[:10])
        assert objects.existing(names) == names[10:] and objects.existing([]) == []
        assert sorted(each.name for each in objects.entries() if 6 <= each.size < 200) == names[10:]


def age(server: redis.Redis, i: int, idle_s: int) -> None:
    """Set the Redis idle time of block ``i`` to ``idle_s`` seconds."""
    name = PREFIX + object_name(SPACE, key(i))
    server.restore(name, 0, server.dump(name), replace=True, idletime=idle_s)


def test_listing_does_not_refresh_idle_time(start: Start) -> None:
    port = start()
    with closing(open_backend(f"redis://127.0.0.1:{port}")) as objects, redis.Redis("127.0.0.1", port) as server:
        store = SharedStore(objects, block_bytes=lambda namespace: SIZE)
        for i in range(10):
            assert put(store, i)
            age(server, i, 1_000 * i)
        assert store.list_and_evict(0, 0).blocks == 10
        assert store.list_and_evict(0, 7_500).blocks == 8
        left = store.list_and_evict(5 * SIZE, 0).blocks
        assert 3 <= left <= 5 and [i for i in range(10) if get(store, i)] == list(range(left))


def test_listing_works_without_memory_and_object_commands(start: Start) -> None:
    check_storage(f"redis://127.0.0.1:{start('user default on nopass ~* +@all -memory -object')}")


def test_cluster_works_through_one_node_with_restricted_user(start: Start) -> None:
    ports = [start("cluster-enabled yes", FEW_RIGHTS) for _ in range(2)]
    with redis.Redis("127.0.0.1", ports[0]) as one, redis.Redis("127.0.0.1", ports[1]) as two:
        one.execute_command("CLUSTER ADDSLOTSRANGE", 0, 8191)
        two.execute_command("CLUSTER ADDSLOTSRANGE", 8192, 16383)
        one.execute_command("CLUSTER MEET", "127.0.0.1", ports[1], two.config_get("cluster-port")["cluster-port"])
        eventually(lambda: all(each.cluster("info")["cluster_state"] == "ok" for each in (one, two)), 30.0)
        check_storage(f"redis://127.0.0.1:{ports[0]}/0")
        assert one.dbsize() and two.dbsize()
        check_storage(f"redis://kv:secret@127.0.0.1:{ports[0]}/0")


def test_single_server_accepts_restricted_user(start: Start) -> None:
    check_storage(f"redis://kv:secret@127.0.0.1:{start(FEW_RIGHTS)}")


def test_writes_follow_the_name_to_the_new_primary_after_a_failover(start: Start, tmp_path: Path) -> None:
    old, new = start("unixsocket old"), start("unixsocket new")
    (name := tmp_path / "primary").symlink_to("old")  # stands in for a DNS record
    with closing(open_backend(f"unix://{name}")) as objects, redis.Redis("127.0.0.1", old) as server:
        store = SharedStore(objects, block_bytes=lambda namespace: SIZE)
        assert put(store, 0)
        name.unlink()
        name.symlink_to("new")
        server.replicaof("127.0.0.1", new)
        assert put(store, 1) and get(store, 1) and not store.backoff.errors


def test_sentinel_discovery_skips_sentinel_without_the_primary(start: Start) -> None:
    primary = start("requirepass p@ss")
    first, second = (
        start(f"sentinel monitor {name} 127.0.0.1 {primary} 1", f"sentinel auth-pass {name} p@ss", "requirepass own")
        for name in ("other", "kv")
    )
    check_storage(f"redis-sentinel://:p%40ss@127.0.0.1:{first},127.0.0.1:{second}/kv/2?sentinel_password=own")


def test_a_full_server_is_still_read(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    port = start()
    with closing(open_backend(f"redis://127.0.0.1:{port}")) as objects, redis.Redis("127.0.0.1", port) as server:
        store = SharedStore(objects, block_bytes=lambda namespace: SIZE)
        assert put(store, 0)
        server.config_set("maxmemory", 1)
        assert not any(put(store, 1 + i) for i in range(ERRORS_IN_A_ROW))
        assert store.full and not store.paused and get(store, 0) and "maxmemory" in caplog.text


def test_leader_lists_a_read_only_server(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    port = start()
    with closing(open_backend(f"redis://127.0.0.1:{port}")) as objects, redis.Redis("127.0.0.1", port) as server:
        store = SharedStore(objects, block_bytes=lambda namespace: SIZE)
        assert put(store, 0) and put(store, 1)
        age(server, 0, 5_000)
        server.execute_command("ACL SETUSER", "default", "-@write")
        assert [store.list_and_evict(SIZE, 1_000).blocks for _ in range(3)] == [2, 2, 2]
        assert not store.paused and get(store, 0) and store.backoff.errors == 6
        assert caplog.text.count("cannot ") == 1, "an outage is logged once"
