"""What shared storage does on S3, Google Cloud Storage and Azure, with each provider's errors, batches and pages."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from p2pkv.store.shared import blocks, cloud, fan_out
from p2pkv.store.shared.blocks import LOOKUPS_MAX, SharedStore, object_name
from p2pkv.store.shared.layouts import stored_layouts
from p2pkv.store.shared.objects import NotDeleted, WrongLength
from p2pkv.store.shared.urls import open_backend
from tests.cluster.agents import make_layout
from tests.storage.buckets import STAND_INS, Error
from tests.storage.stores import SIZE, SPACE, content, get, key, open_store, put

on_all = pytest.mark.parametrize("bucket", [*STAND_INS, "moto", "azurite"], indirect=True)
on_stand_ins = pytest.mark.parametrize("bucket", STAND_INS, indirect=True)


@pytest.fixture
def store(bucket, monkeypatch):
    monkeypatch.setattr(cloud, "RETRIES", 0)  # the library's own would hide faults, and take seconds
    monkeypatch.setattr(cloud, "TIMEOUT_S", 60)
    monkeypatch.setattr(fan_out, "THROTTLED_PAUSE_S", 0)
    store = open_store(bucket.url)
    with closing(store.objects):
        yield store


def keys_of(count):
    return [number.to_bytes(16, "little") for number in range(count)]


def names_of(keys, namespace=SPACE):
    return [object_name(namespace, each) for each in keys]


def write(store, names):
    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(lambda name: store.objects.write(name, b"", memoryview(b"x"), lambda: True), names))


# --- on emulators too


@on_all
def test_blocks_are_written_read_and_listed(store, monkeypatch):
    monkeypatch.setattr(cloud, "RANGE_BYTES", SIZE // 3)
    layout = make_layout(SIZE)
    assert store.register(layout) and put(store, 1) and not put(store, 1)
    assert (get(store, 1), get(store, 2)) == (content(1), None)
    assert store.keys(SPACE) == [key(1)] and stored_layouts(store.objects) == [layout]
    assert store.recheck(SPACE, [key(1), key(2)]) == [key(2)]
    assert store.list_and_evict(0, 3_600).blocks == 1 and not store.backoff.errors


@on_all
@pytest.mark.parametrize("length", [0, 5])
def test_object_of_another_length_is_no_storage_error(store, monkeypatch, length):
    monkeypatch.setattr(cloud, "RANGE_BYTES", 10)
    store.objects.write("object", b"", memoryview(bytes(length)), lambda: True)
    with pytest.raises(WrongLength):
        store.objects.read("object", memoryview(bytearray()), memoryview(bytearray(30)))


@on_all
def test_missing_objects_do_not_end_a_deletion(store):
    keys = keys_of(40)
    write(store, names_of(keys[1::2]) + names_of(keys[:2], SPACE + 1))
    store.objects.delete(names_of(keys[:-1]))
    assert store.keys(SPACE) == keys[-1:] and store.keys(SPACE + 1) == keys[:2]


@on_all
def test_deletion_returns_the_blocks_that_existed(store):
    keys = keys_of(6)
    write(store, names_of(keys[2:]))
    assert store.delete(SPACE, keys[:5]) == keys[2:5] and store.delete(SPACE, keys[:5]) == []
    assert store.keys(SPACE) == keys[5:] and not store.backoff.errors


@on_all
def test_each_concurrent_deleter_returns_when_all_objects_are_gone(store):
    names = names_of(keys_of(30))
    write(store, names)

    def delete_and_list(order):
        store.objects.delete(order)
        return store.keys(SPACE)

    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(delete_and_list, [names, names[::-1], sorted(names, key=hash)])) == [[], [], []]


@pytest.mark.parametrize("bucket", ["s3", "azure", "moto", "azurite"], indirect=True)
def test_stored_objects_are_deleted_in_one_batch(bucket, store):
    write(store, names_of(keys_of(20)))
    bucket.requests.clear()
    assert store.delete_listed(SPACE, keys_of(20)) == keys_of(20)
    assert bucket.requests == {"POST": 1} and not store.keys(SPACE)


@on_all
@pytest.mark.parametrize("fate", ["kept", "deleted", "replaced"])
def test_rewrite_is_conditional(bucket, store, fate):
    objects = store.objects
    objects.renew_s = -1.0
    [name] = names_of(keys_of(1))
    objects.write(name, b"", memoryview(b"old"), lambda: True)

    def change_before_the_write(request):
        if request.method == "PUT":
            bucket.intercept = lambda request: None
            if fate == "deleted":
                objects.delete([name])
            elif fate == "replaced":
                objects.write(name, b"", memoryview(b"new"), lambda: True)

    bucket.intercept = change_before_the_write
    objects.rewrite(name, 3, lambda content: True)
    found = bytearray(3)
    objects.read(name, memoryview(bytearray()), memoryview(found))
    assert found == {"kept": b"old", "deleted": bytes(3), "replaced": b"new"}[fate]
    assert bucket.requests["PUT"] == 2 + (fate == "replaced")


@on_all
@pytest.mark.parametrize("status", [401, 403, 503])
def test_refused_requests_fail_a_deletion_after_few_rounds(bucket, store, status, monkeypatch):
    monkeypatch.setattr(store.objects, "_fan_out", fan_out.FanOut(4))
    bucket.intercept = lambda request: Error(status, "Refused")
    names = names_of(keys_of(200))
    with pytest.raises(NotDeleted, match=str(status)) as raised:
        store.objects.delete(names)
    assert raised.value.names == set(names) and bucket.requests.total() <= 1 + 4 * fan_out.THROTTLED_ROUNDS_MAX
    assert store.delete(SPACE, keys_of(3)) == [] and store.backoff.errors == 1


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("bucket", "count"), [("moto", 1_100), ("azurite", 5_100)], indirect=["bucket"])
def test_emulator_s_pages_and_batches_are_all_deleted(bucket, store, count):
    write(store, names_of(keys_of(count)))
    assert store.list_and_evict(0, 0).blocks == count and bucket.requests["LIST"] == 2
    assert store.list_and_evict(1, 0).blocks == 0 and not store.keys(SPACE)
    assert bucket.requests["POST"] <= 5 * count / 1_000 and not bucket.requests["DELETE"]


# --- on stand-ins only


@on_stand_ins
def test_error_for_one_object_is_reported_and_spares_no_other(bucket, store):
    """The objects before it are missing, which is the only error that the library would report."""
    keys = keys_of(30)
    names = names_of(keys)
    bucket.fill(names[10:])
    bucket.refuse = {names[20]: bucket.denied}.get
    with pytest.raises(NotDeleted, match="403") as raised:
        store.objects.delete(names)
    assert raised.value.names == bucket.blocks() == {names[20]}

    bucket.fill(names[10:])
    assert store.delete(SPACE, keys) == keys[10:20] + keys[21:] and store.backoff.errors == 1


@on_stand_ins
def test_throttled_objects_are_deleted_in_later_rounds(bucket, store):
    names = names_of(keys_of(60))
    bucket.fill(names)
    refusals = Counter(dict.fromkeys(names[::3], 3))

    def throttle(name):
        refusals[name] -= 1
        return bucket.throttled if refusals[name] >= 0 else None

    bucket.refuse = throttle
    store.objects.delete(names)
    assert not bucket.blocks()


@on_stand_ins
def test_missing_bucket_fails_a_deletion(bucket, store):
    bucket.refuse = lambda name: bucket.no_bucket
    with pytest.raises(NotDeleted):
        store.objects.delete(names_of(keys_of(2)))


@pytest.mark.parametrize("bucket", ["s3"], indirect=True)
@pytest.mark.parametrize("status", [400, 404, 501])
def test_store_without_a_batch_call_deletes_each_object(bucket, store, status):
    bucket.fill(names_of(keys_of(5)))
    bucket.intercept = lambda request: Error(status, "Unknown") if request.method == "POST" else None
    store.objects.delete(names_of(keys_of(5)))
    assert not bucket.blocks()


@on_stand_ins
@pytest.mark.parametrize("parallel_from", [5_000, 10])
def test_listing_has_all_pages_or_fails(bucket, store, monkeypatch, parallel_from):
    monkeypatch.setattr(cloud, "PARALLEL_FROM", parallel_from)
    keys = [bytes([7, number]) * 8 for number in range(30)]
    bucket.page_objects = 4
    bucket.fill(names_of(keys))
    for namespace in range(9):
        bucket.fill(names_of(keys[:2], namespace))
    assert store.keys(SPACE) == keys and store.list_and_evict(0, 0).blocks == 48
    assert len(list(store.objects.find("layout.json"))) == 10

    page_start = object_name(SPACE, keys[19])
    bucket.intercept = lambda request: bucket.denied if page_start in "".join(request.query.values()) else None
    assert store.keys(SPACE) == [] and store.backoff.errors == 1


@on_stand_ins
def test_eviction_continues_after_an_object_that_cannot_be_deleted(bucket, store, monkeypatch):
    monkeypatch.setattr(blocks, "DELETE_BATCH_OBJECTS", 4)
    names = names_of(keys_of(22))
    bucket.page_objects = 5
    bucket.fill(names[:20], age_s=7_200)
    bucket.fill(names[20:])
    bucket.refuse = {names[1]: bucket.denied}.get
    listing = store.list_and_evict(0, 3_600)
    assert bucket.blocks() == {names[1], *names[20:]} and store.write_failing
    assert (listing.blocks, len(listing.keys), store.counters.evicted_blocks) == (3, 3 * 8, 19)


@on_stand_ins
def test_read_only_node_does_not_fail_on_blocks_that_are_not_stored(bucket):
    bucket.refuse = lambda name: bucket.denied
    store = SharedStore(open_backend(bucket.url), block_bytes=lambda namespace: SIZE, read_only=True)
    with closing(store.objects):
        assert store.delete(SPACE, keys_of(LOOKUPS_MAX + 1)) == [] and not store.backoff.errors


# --- round trips


@pytest.mark.parametrize(("bucket", "batches"), [("s3", 4), ("azure", 16)], indirect=["bucket"])
def test_batches_take_one_round_trip(bucket, store, batches):
    bucket.fill(names_of(keys_of(4_000)))
    rounds = bucket.count_round_trips("POST", batches)
    store.delete(SPACE, keys_of(4_000))
    assert not bucket.blocks() and bucket.requests == {"POST": batches} and len(rounds) == 1


@pytest.mark.parametrize("bucket", ["google"], indirect=True)
def test_thousand_objects_take_eight_round_trips_without_batches(bucket, store):
    bucket.fill(names_of(keys_of(1_024)))
    rounds = bucket.count_round_trips("DELETE", 128)
    store.delete(SPACE, keys_of(1_024))
    assert not bucket.blocks() and bucket.requests == {"DELETE": 1_024} and len(rounds) == 8


@on_stand_ins
def test_lookups_take_one_round_trip(bucket, store):
    rounds = bucket.count_round_trips("HEAD", LOOKUPS_MAX)
    assert store.delete(SPACE, keys_of(LOOKUPS_MAX)) == [] and not store.backoff.errors
    assert bucket.requests == {"HEAD": LOOKUPS_MAX} and len(rounds) == 1


@pytest.mark.parametrize("bucket", ["s3"], indirect=True)
def test_layouts_are_read_concurrently(bucket, store):
    layouts = {make_layout(SIZE, model=f"model-{number}") for number in range(8)}
    assert all(map(store.register, layouts))
    rounds = bucket.count_round_trips("GET", len(layouts))
    assert set(stored_layouts(store.objects)) == layouts and len(rounds) == 2


def test_requests_in_flight_are_bounded_and_halved_by_throttling(monkeypatch):
    monkeypatch.setattr(fan_out, "THROTTLED_PAUSE_S", 0)
    threads = set()
    attempts = []

    def throttle(item):
        threads.add(threading.get_ident())
        attempts.append(item)
        raise OSError("throttled")

    with closing(fan_out.FanOut(16)) as requests:
        assert len(requests.run(throttle, range(1_000), lambda error: True)) == 1_000
    assert len(attempts) == 16 + 8 + 4 + 2 and len(threads) <= 16
