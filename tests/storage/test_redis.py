"""Redis as people run it: in a cluster, behind sentinels, and full."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis

from p2pkv.demo.processes import free_ports
from p2pkv.store.rest import ERRORS_IN_A_ROW
from p2pkv.store.shared.blocks import SharedStore
from p2pkv.store.shared.urls import open_objects
from tests.cluster.agents import eventually
from tests.storage.servers import redis_program
from tests.storage.test_shared_store import SIZE, get, put

Start = Callable[..., int]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts a server with these lines of configuration, and returns its port."""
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
    with closing(open_objects(url)) as objects:
        assert all(objects.write(name, b"he", memoryview(b"body"), lambda: True) for name in names)
        assert all(objects.read(name, memoryview(head), memoryview(body)) for name in names) and body == b"body"
        objects.delete(names[:10])
        assert sorted((each.name, each.size) for each in objects.entries()) == [(name, 6) for name in names[10:]]


def test_any_node_of_a_cluster_stands_for_all(start: Start) -> None:
    ports = [start("cluster-enabled yes") for _ in range(2)]
    with redis.Redis("127.0.0.1", ports[0]) as one, redis.Redis("127.0.0.1", ports[1]) as two:
        one.execute_command("CLUSTER ADDSLOTSRANGE", 0, 8191)
        two.execute_command("CLUSTER ADDSLOTSRANGE", 8192, 16383)
        one.execute_command("CLUSTER MEET", "127.0.0.1", ports[1], two.config_get("cluster-port")["cluster-port"])
        eventually(lambda: all(each.cluster("info")["cluster_state"] == "ok" for each in (one, two)), 30.0)
        check_storage(f"redis://127.0.0.1:{ports[0]}/0")
        assert one.dbsize() and two.dbsize()


def test_sentinels_name_the_server_also_when_the_first_of_them_knows_none(start: Start) -> None:
    primary = start("requirepass p@ss")
    first, second = (
        start(f"sentinel monitor {name} 127.0.0.1 {primary} 1", f"sentinel auth-pass {name} p@ss", "requirepass own")
        for name in ("other", "kv")
    )
    check_storage(f"redis-sentinel://:p%40ss@127.0.0.1:{first},127.0.0.1:{second}/kv/2?sentinel_password=own")


def test_a_full_server_is_still_read(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    port = start()
    with closing(open_objects(f"redis://127.0.0.1:{port}")) as objects, redis.Redis("127.0.0.1", port) as server:
        store = SharedStore(objects, block_bytes=lambda namespace: SIZE)
        assert put(store, 0)
        server.config_set("maxmemory", 1)
        assert not any(put(store, 1 + i) for i in range(ERRORS_IN_A_ROW))
        assert store.full and not store.rests and get(store, 0) and "maxmemory" in caplog.text
