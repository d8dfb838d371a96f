"""On every kind of shared storage, a read returns either the complete, correct block or a miss."""

from __future__ import annotations

import asyncio
import errno
import http.client
import os
import random
import shutil
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import xxhash

from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.store.shared import renewal
from p2pkv.store.shared.blocks import HEAD_BYTES, NOTE, SharedBlock, SharedStore, object_name
from p2pkv.store.shared.objects import WrongLength
from p2pkv.store.shared.reader import SharedReader
from p2pkv.store.shared.urls import open_backend
from tests.cluster.agents import eventually
from tests.storage.stores import MIB, SIZE, SPACE, content, get, key, memory, open_store, put
from tests.unit.store.disk_blocks import reserve


@pytest.fixture
def store(url: str) -> Iterator[SharedStore]:
    store = open_store(url)
    yield store
    store.objects.close()


def test_block_is_readable_from_another_node(url: str, store: SharedStore) -> None:
    assert put(store, 1) and not put(store, 1), "the second write is skipped"
    other = open_store(url)
    assert get(other, 1) == content(1)
    assert get(other, 2) is None
    assert get(other, 1, SPACE + 1) is None
    assert not other.paused and other.backoff.errors == 0 and other.counters.read_blocks == 1


def test_large_block_round_trips(url: str) -> None:
    store, data = open_store(url, 9 * MIB + 5), content(3, 9 * MIB + 5)
    assert store.write(SPACE, key(3), memory(data), xxhash.xxh3_128_digest(data), lambda: True)
    block = SharedBlock(SPACE, key(3), store._block_bytes(SPACE))
    pages = memory(bytes(len(data)))
    assert store.read(block, pages) == xxhash.xxh3_128_digest(data) and pages[: len(data)] == data


def test_block_invalidated_during_write_is_not_stored(store: SharedStore) -> None:
    assert not store.write(SPACE, key(1), memory(content(1)), bytes(16), lambda: False)
    assert get(store, 1) is None and not store.objects.exists(object_name(SPACE, key(1)))


def test_an_object_under_another_name_is_deleted_and_never_served(store: SharedStore) -> None:
    put(store, 1)
    head, body = memoryview(bytearray(HEAD_BYTES)), memory(bytes(SIZE))[:SIZE]
    assert store.objects.read(object_name(SPACE, key(1)), head, body)
    store.objects.write(object_name(SPACE, key(2)), bytes(head), body, lambda: True)
    assert get(store, 2) is None and store.counters.bad_blocks == 1
    assert not store.objects.exists(object_name(SPACE, key(2))) and get(store, 1) == content(1)


@pytest.mark.parametrize("length", [0, 5, 2 * SIZE])
def test_an_object_of_another_length_is_deleted_and_can_be_written_again(
    store: SharedStore, length: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.store.shared.cloud.RANGE_BYTES", SIZE // 2)
    store.objects.write(object_name(SPACE, key(1)), b"", memoryview(bytes(length)), lambda: True)
    assert get(store, 1) is None and (store.counters.bad_blocks, store.backoff.errors) == (1, 0)
    assert put(store, 1) and get(store, 1) == content(1)


async def test_blocks_of_a_layout_that_is_no_longer_known_here_are_not_deleted(tmp_path: Path) -> None:
    """With an unknown block size they would appear to have the wrong length."""
    assert put(open_store(str(tmp_path)), 1)
    reader, ended = SharedReader(open_store(str(tmp_path), 0), memory(bytes(SIZE)), threads=1), asyncio.Event()
    read = reader.start(reserve(SPACE, key(1), SIZE)[1], b"\1", 60.0, ended.set)
    await ended.wait()
    await reader.stop(60.0)
    assert read.checksums == xxhash.xxh3_128_digest(content(1))


def test_a_note_of_another_length_is_replaced(store: SharedStore) -> None:
    store.objects.write(NOTE, b"", memoryview(b"{"), lambda: True)
    assert store.list_and_evict(10 * SIZE, 0).allowance_bytes


def test_listing_finds_only_blocks(url: str, store: SharedStore) -> None:
    for i in range(5):
        put(store, i)
    store.objects.write("notes.txt", b"", memoryview(b"somebody's"), lambda: True)
    found = store.list_and_evict(0, 0)
    assert sorted(unpack_keys(found.keys)) == sorted(unpack_keys(index_keys(SPACE, [key(i) for i in range(5)])))
    size = 5 * (SIZE + HEAD_BYTES) + 10
    assert found.blocks == 5 and size <= found.bytes <= (1.4 * size if url.startswith("unix") else size)
    assert sorted(store.keys(SPACE)) == sorted(key(i) for i in range(5))
    assert store.delete(SPACE, [key(0), key(9)]) == [key(0)] and store.list_and_evict(0, 0).blocks == 4


def test_full_storage_evicts_least_recently_used(tmp_path: Path) -> None:
    store = open_store(str(tmp_path / "kv"))
    for i in range(20):
        put(store, i)
        os.utime(tmp_path / "kv" / object_name(SPACE, key(i)), (0, time.time() - 1000 + i))
    assert get(store, 0) == content(0), "the read also refreshes the block's last use"
    found = store.list_and_evict(10 * SIZE, 0)
    assert found.bytes <= 9 * (SIZE + HEAD_BYTES) and found.blocks == 8
    assert [i for i in range(20) if get(store, i)] == [0, *range(13, 20)]


def test_only_most_recent_blocks_are_announced_beyond_the_limit(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("p2pkv.store.shared.blocks.ANNOUNCED_BLOCKS_MAX", 3)
    store = open_store(str(tmp_path / "kv"))
    for i in range(8):
        put(store, i)
        os.utime(tmp_path / "kv" / object_name(SPACE, key(i)), (0, time.time() - 1000 + i))
    found = store.list_and_evict(0, 0)
    assert found.blocks == 8
    assert set(unpack_keys(found.keys)) == set(unpack_keys(index_keys(SPACE, [key(5), key(6), key(7)])))


def test_nodes_write_within_their_allowance(url: str) -> None:
    size = SIZE + HEAD_BYTES
    nodes = [SharedStore(open_backend(url), block_bytes=lambda namespace: SIZE, bounded=True) for _ in range(2)]
    assert not put(nodes[0], 0) and nodes[0].full, "there is no allowance before the first listing"
    came = []
    for look in range(6):
        assert open_store(url).list_and_evict(40 * size, 0, nodes=2).bytes <= 36 * size
        came.append([sum(put(node, 1000 * look + 100 * n + i) for i in range(30)) for n, node in enumerate(nodes)])
        assert open_store(url).list_and_evict(0, 0).bytes <= 40 * size
    assert came[0] == [10, 10], "the nodes share half of the free space"
    assert min(map(sum, zip(*came[2:], strict=True))) >= 5, "both nodes keep writing"


@pytest.mark.parametrize("wrong_s", [0, 10**6, -(10**6)])
def test_unused_blocks_expire_by_the_clock_of_the_storage(tmp_path: Path, monkeypatch, wrong_s: int) -> None:
    now, time_ns = time.time(), time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + wrong_s * 10**9)
    monkeypatch.setattr(time, "time", lambda: time_ns() / 1e9 + wrong_s)
    store = open_store(str(tmp_path / "kv"))
    for i in range(6):
        put(store, i)
        os.utime(tmp_path / "kv" / object_name(SPACE, key(i)), (0, now - 1000 * i))
    store.objects.touch([object_name(SPACE, key(5))])
    (being_written := (tmp_path / "kv" / object_name(SPACE, key(0))).with_name(".new-1")).touch()
    assert store.list_and_evict(0, 2500).blocks == 4 and [i for i in range(6) if get(store, i)] == [0, 1, 2, 5]
    assert being_written.exists()


def test_unfinished_files_are_ignored_and_eventually_deleted(tmp_path: Path) -> None:
    store = open_store(str(tmp_path / "kv"))
    put(store, 1)
    place = (tmp_path / "kv" / object_name(SPACE, key(1))).parent
    for name, age_s in ("new", 0), ("old", 10_000):
        (place / f".new-{name}").write_bytes(b"half")
        os.utime(place / f".new-{name}", (0, time.time() - age_s))
    assert store.list_and_evict(0, 0).blocks == 1
    assert sorted(file.name for file in place.iterdir() if file.name.startswith(".")) == [".new-new"]


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT TESTED: only root can be two users")
def test_agents_of_two_users_share_a_directory(tmp_path: Path) -> None:
    for each in (tmp_path, *tmp_path.parents):
        if "pytest" in str(each):  # pytest's directories are private to this user
            each.chmod(0o755)
    root = tmp_path / "kv"
    root.mkdir()
    root.chmod(0o777)
    put(open_store(str(root)), 1)
    child = os.fork()
    if not child:
        os.setuid(65534)
        other = open_store(str(root))
        ours = [i for i in range(2, 600) if object_name(SPACE, key(i))[:20] == object_name(SPACE, key(1))[:20]]
        os._exit(0 if get(other, 1) == content(1) and put(other, ours[0]) and put(other, 1000) else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert get(open_store(str(root)), 1000) == content(1000)


def test_listing_skips_snapshot_and_lost_found_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o755)
    put(open_store(str(tmp_path)), 1)
    shutil.copytree(tmp_path / "v1", tmp_path / ".snapshot" / "hourly" / "v1")
    (tmp_path / "lost+found").mkdir(0)
    monkeypatch.chdir(tmp_path)
    if not (child := os.fork()):
        try:
            if os.geteuid() == 0:  # root bypasses permissions
                os.setuid(65534)
            os._exit(0 if open_store(".").list_and_evict(0, 0)[1:3] == (1, SIZE + HEAD_BYTES) else 1)
        finally:
            os._exit(2)
    status = os.waitpid(child, 0)[1]
    (tmp_path / "lost+found").rmdir()
    assert status == 0


def test_a_directory_that_is_mounted_read_only_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_store(str(tmp_path))
    put(store, 1)
    (unfinished := tmp_path / ".new-old").touch()
    for file in unfinished, tmp_path / object_name(SPACE, key(1)):
        os.utime(file, (0, 1))

    def refuse(*args: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(os, "utime", refuse)
    monkeypatch.setattr(os, "unlink", refuse)
    assert store.list_and_evict(0, 0).blocks == 1 and get(store, 1) == content(1)


def test_block_deleted_by_another_node_is_not_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS reports ESTALE instead of ENOENT."""
    store = open_store(str(tmp_path / "kv"))
    put(store, 1)

    def stale(*args: object) -> int:
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    monkeypatch.setattr(os, "preadv", stale)
    assert get(store, 1) is None and store.backoff.errors == 0


def test_file_that_cannot_be_deleted_is_reported_and_spares_no_other(tmp_path: Path) -> None:
    store = open_store(str(tmp_path))
    assert put(store, 2) and put(store, 3)
    (tmp_path / object_name(SPACE, key(1)) / "foreign").mkdir(parents=True)
    assert store.delete(SPACE, [key(1), key(2), key(3)]) == [key(2), key(3)] and store.backoff.errors == 1


def test_deletion_fails_if_the_directory_has_gone_with_its_mount(tmp_path: Path) -> None:
    (tmp_path / "mount").mkdir()
    store = open_store(str(tmp_path / "mount" / "kv"))
    assert put(store, 1)
    (tmp_path / "mount").rename(tmp_path / "elsewhere")
    assert store.delete_listed(SPACE, [key(1)]) == [] and store.backoff.errors == 1


@pytest.mark.parametrize("operation", ["stat", "unlink"])
def test_files_are_looked_up_and_deleted_concurrently(
    tmp_path: Path, operation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(str(tmp_path))
    keys = [key(i) for i in range(8)]
    assert all(put(store, i) for i in range(8))
    together = threading.Barrier(len(keys), timeout=60)
    real_call = getattr(os, operation)

    def wait_for_others(path: object, **options: object) -> object:
        if str(path).endswith(tuple(each.hex() for each in keys)):
            together.wait()
        return real_call(path, **options)

    monkeypatch.setattr(os, operation, wait_for_others)
    assert store.delete(SPACE, keys) == keys


def test_a_storage_of_format_1_opens(url: str) -> None:
    """The object is spelled out byte for byte, as the first release with shared storage wrote it."""
    name = "v1/1122334455667788/a0/a0a1a2a3a4a5a6a7"
    head = bytes.fromhex(
        "7032706b760000018877665544332211050000000000000"  # magic, namespace, length
        "0"
        "b5e9c1ad071b3e7fc779cfaa5e523818"  # checksum of the body
        "08a0a1a2a3a4a5a6a7"
    ).ljust(120, b"\0")
    objects = open_backend(url)
    objects.write(name, head + xxhash.xxh3_64_digest(head), memoryview(b"hello"), lambda: True)
    store = open_store(url, 5)
    block = SharedBlock(SPACE, bytes.fromhex("a0a1a2a3a4a5a6a7"), store._block_bytes(SPACE))
    pages = memory(bytes(5))
    assert store.read(block, pages) == xxhash.xxh3_128_digest(b"hello") and pages[:5] == b"hello"
    assert store.list_and_evict(0, 0).blocks == 1


def test_read_refreshes_last_use_time(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes backends where only a write updates an object's timestamp."""
    store = open_store(url)
    put(store, 1)
    [(_, _, before)] = store.objects.entries()
    if "redis" not in url:
        monkeypatch.setattr(store.objects, "renew_s", -1e9)
    time.sleep(1.1)  # object stores have timestamps with one-second resolution
    assert get(store, 1) == content(1)
    if store.renewals is not None:
        store.renewals.add(SPACE, [key(1)])
    eventually(lambda: next(iter(open_store(url).objects.entries())).used_at > before + 0.5)
    store.objects.close()
    assert get(open_store(url), 1) == content(1)


@pytest.mark.parametrize("size", [1_000, 1_001, 3_000, 3_500])
@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_an_object_that_is_read_in_ranges_is_whole(url: str, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.store.shared.cloud.RANGE_BYTES", 1_000)
    objects, data = open_backend(url), random.Random(size).randbytes(size)
    head, body = memoryview(bytearray(4)), memoryview(bytearray(size))
    assert objects.read("ranges", head, body) is None
    assert objects.write("ranges", b"head", memoryview(data), lambda: True)
    assert objects.read("ranges", head, body) and (head, body) == (b"head", data)
    with pytest.raises(WrongLength):
        objects.read("ranges", head, memoryview(bytearray(9_000)))


@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_a_bucket_never_holds_the_bytes_of_a_reused_slot(store: SharedStore) -> None:
    name, slot, seen = object_name(SPACE, key(1)), memory(content(1)), []

    def reused() -> bool:
        seen.append(store.objects.exists(name))
        return False

    assert not store.write(SPACE, key(1), slot, bytes(16), reused) and seen == [False]


@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_a_block_that_is_deleted_during_its_upload_does_not_stay(store: SharedStore) -> None:
    name = object_name(SPACE, key(1))
    assert not store.write(SPACE, key(1), memory(content(1)), bytes(16), lambda: not store.objects.exists(name))
    assert not store.objects.exists(name)


@pytest.mark.parametrize("fate", ["deleted", "replaced"])
@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_renewing_restores_neither_a_deleted_block_nor_a_bad_one(store: SharedStore, fate: str) -> None:
    if fate == "deleted":
        assert put(store, 1)
    else:
        assert store.write(SPACE, key(1), memory(content(2)), xxhash.xxh3_128_digest(content(1)), lambda: True)
    cloud = store.objects
    cloud.renew_s = -1e9
    cloud._has_conditional_writes = False
    client = cloud._store

    def get_then_delete(name: str) -> object:
        cloud._store = client
        found = client.get(name).bytes()
        client.delete(name)  # as another node would
        assert fate == "deleted" or put(store, 1)
        return Mock(bytes=lambda: found)

    cloud._store = Mock(wraps=client, get=get_then_delete)
    store._renew(cloud, SPACE, key(1))
    assert get(store, 1) == (None if fate == "deleted" else content(1))


@pytest.mark.parametrize("deleter", ["this node", "another node", "both"])
@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_a_block_that_is_deleted_during_its_rewrite_stays_deleted(store: SharedStore, url: str, deleter: str) -> None:
    assert put(store, 1)
    cloud = store.objects
    cloud.renew_s = -1e9
    cloud._has_conditional_writes = deleter == "another node"
    replace = cloud._replace

    def delete_then_replace(*arguments: object) -> None:
        if deleter != "this node":
            assert open_store(url).delete(SPACE, [key(1)])
        if deleter != "another node":
            deleting = thread.submit(store.delete, SPACE, [key(1)])
            eventually(lambda: deleting.done() or store.rewrites._changed._waiters)
        replace(*arguments)

    cloud._replace = delete_then_replace
    with ThreadPoolExecutor(1) as thread:
        store._renew(cloud, SPACE, key(1))
    assert get(store, 1) is None


@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_a_cache_is_not_renewed_during_its_eviction(store: SharedStore) -> None:
    assert put(store, 1)
    cloud = store.objects
    cloud.renew_s = -1e9
    cloud._replace = Mock(wraps=cloud._replace)
    store._renew(cloud, SPACE, key(1))
    store._is_fenced = lambda namespace: namespace == SPACE
    store._renew(cloud, SPACE, key(1))
    assert cloud._replace.call_count == 1


@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_blocks_that_are_queued_for_renewal_during_their_write_cost_no_request(store: SharedStore) -> None:
    numbers = range(renewal.THREADS + 1)  # the last one stays queued
    announced = threading.Event()
    test_thread = threading.current_thread()
    store._is_new = lambda namespace, key: threading.current_thread() is test_thread or not announced.wait(60)
    store.objects.rewrite = Mock()
    store.renewals.add(SPACE, [key(number) for number in numbers])
    eventually(lambda: len(store.renewals._queue) == 1)
    for number in numbers[1:]:
        assert put(store, number)

    def announce(namespace: int, keys: list[bytes]) -> None:
        announced.set()
        eventually(lambda: not store.renewals.busy)

    store._on_written = announce
    assert put(store, 0)
    store.objects.rewrite.assert_not_called()


def test_a_directory_interns_no_names_of_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.12 never frees an interned string: an agent would grow with every block that it has seen."""
    store, interned = open_store(str(tmp_path)), []
    store.objects.renew_s = -1.0
    monkeypatch.setattr(sys, "intern", lambda text: interned.append(text) or text)
    assert put(store, 1) and get(store, 1) == content(1)
    assert store.keys(SPACE) == store.delete(SPACE, [key(1)]) == [key(1)]
    assert [text for text in interned if text == key(1).hex() or text.startswith(".new-")] == []


def test_objects_that_only_resemble_blocks_are_never_announced_or_deleted(store: SharedStore) -> None:
    put(store, 1)
    name = object_name(SPACE, key(2))
    folder, _, file = name.rpartition("/")
    strays = [f"{name}.bak", f"{name}~", f"{folder}/.nfs0001", f"{folder}/{file[:2]}", f"{name}{'00' * 40}"]
    strays += [f"v1/{SPACE:016x}/backup/{file}", f"v1/-1/{file[:2]}/{file}", f"{folder}/{file.upper()}", ".DS_Store"]
    for stray in strays:
        store.objects.write(stray, b"", memoryview(b"mine"), lambda: True)
    assert store.list_and_evict(0, 0).blocks == 1
    assert store.list_and_evict(1_000, 0).blocks == 0, "every block is evicted"
    assert all(map(store.objects.exists, strays))


def test_only_p2pkv_s_own_unfinished_files_are_deleted(tmp_path: Path) -> None:
    (stray := tmp_path / ".new-plans").touch()
    os.utime(stray, (0, 1))
    open_store(str(tmp_path)).list_and_evict(0, 0)
    assert stray.exists()


@pytest.mark.parametrize("stray", ["", "v1/", "v1_$folder$", "/x", "v1//x", "a/../b"])
@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_folder_markers_and_odd_names_do_not_break_a_listing(url: str, store: SharedStore, stray: str) -> None:
    put(store, 1)
    with closing(http.client.HTTPConnection(os.environ["AWS_ENDPOINT_URL"].removeprefix("http://"))) as server:
        server.request("PUT", f"{url.removeprefix('s3:/')}/{stray}", b"")
        assert server.getresponse().status == 200
    assert store.list_and_evict(0, 0).blocks == 1


def test_a_bad_object_that_cannot_be_deleted_is_overwritten(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    store = SharedStore(open_backend(url), block_bytes=lambda namespace: SIZE, present=lambda namespace, keys: b"\1")
    store.objects.write(object_name(SPACE, key(1)), b"", memoryview(b"junk"), lambda: True)

    def refuse(names: object) -> None:
        raise PermissionError

    monkeypatch.setattr(store.objects, "delete", refuse)
    assert get(store, 1) is None and store.present(SPACE, [key(1)]) == b"\0"
    assert put(store, 1) and store.present(SPACE, [key(1)]) == b"\1" and get(store, 1) == content(1)


def test_a_write_that_hangs_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.store.backoff.HUNG_S", 0.0)
    store = open_store(str(tmp_path))
    store.write(SPACE, key(1), memory(content(1)), bytes(16), lambda: store.backoff.check_hangs() or False)
    store.backoff.check_hangs()
    failure = store.backoff.health.writes
    assert failure is not None and failure.errors == 1 and "no response" in failure.last_error


def test_a_touched_prompt_is_evicted_from_its_end(tmp_path: Path) -> None:
    store = open_store(str(tmp_path))
    assert all(put(store, i) for i in range(20))
    store.touch(SPACE, [key(i) for i in range(21)])
    store.list_and_evict(10 * SIZE, 0)
    assert [i for i in range(20) if get(store, i)] == list(range(8))


def test_touching_ignores_missing_blocks(store: SharedStore, caplog: pytest.LogCaptureFixture) -> None:
    assert put(store, 1)
    store.touch(SPACE, [key(1), key(2)])
    assert get(store, 1) == content(1) and get(store, 2) is None and "cannot mark" not in caplog.text
