"""Tests of PrisKV features that plain blocks lack: variable sizes, overwrites, expiry and regions."""

import ctypes

import numpy as np
import pytest

from p2pkv.connectors import priskv
from p2pkv.testing.cell import wait_until
from tests.conformance.replicas.priskv import PrisKV

pytestmark = pytest.mark.cluster


def named(code):
    return priskv.PRISKV_STATUS(code).name.removeprefix("PRISKV_STATUS_")


def sgls(client, *arrays):
    return [priskv.SGL(a.ctypes.data, a.nbytes, client.reg_memory(a.ctypes.data, a.nbytes)) for a in arrays]


@pytest.fixture
def clients(start):
    return start(PrisKV, "a").client, start(PrisKV, "b").client


@pytest.mark.parametrize("size", [3, 4096, 4097, 1_000_001])
def test_a_value_is_gathered_and_scattered_in_other_pieces(cell, clients, size):
    a, b = clients
    value, out, lengths = (
        np.random.default_rng(size).integers(1, 256, size, np.uint8),
        np.zeros(size + 9, np.uint8),
        [0],
    )
    assert a.set("key", sgls(a, *np.array_split(value, 3)), 3) == 0
    cell.wait_for_gossip()
    assert b.mget(["key"], [sgls(b, *np.array_split(out, 2))], lengths) == (0, [0])
    assert (out.tobytes(), lengths) == (value.tobytes() + bytes(9), [size])
    assert named(b.get("key", sgls(b, out[: size - 1]))) == "VALUE_TOO_BIG"


def test_a_key_is_set_again_and_deleted_from_any_node(clients):
    a, b = clients
    for value in ("one", "zwei: ü" * 1000):
        assert a.setstr("key", value) == 0
        assert a.getstr("key") == value
        wait_until(lambda value=value: b.getstr("key") == value, "the other node does not get the new value")
    assert b.delete("key") == 0
    assert (a.getstr("key"), named(b.exists("key")), named(b.delete("key"))) == (None, "NO_SUCH_KEY", "NO_SUCH_KEY")


def test_a_key_expires(clients):
    assert clients[0].setstr("key", "value", timeout=1) == 0
    wait_until(lambda: named(clients[0].exists("key")) == "NO_SUCH_KEY", "it stays")


def test_each_key_of_a_batch_has_its_own_status(clients):
    (good,) = sgls(a := clients[0], memory := np.ones(8, np.uint8))
    beyond, empty = (priskv.SGL(memory.ctypes.data, length, good.mem) for length in (9, 0))
    _, codes = a.mset(["", "beyond", "empty", "good"], [good, beyond, empty, good])
    assert [named(code) for code in codes] == ["KEY_EMPTY", "INVALID_SGL", "VALUE_EMPTY", "OK"]
    assert [named(code) for code in a.mexists(["beyond", "good"])[1]] == ["NO_SUCH_KEY", "OK"]
    assert a.reg_memory(4096, 4096) == 0


def test_a_region_is_a_value_once_sealed_and_stays_while_it_is_acquired(clients):
    _, region = (a := clients[0]).alloc("key", 5)
    ctypes.memmove(region.addr, b"value", 5)
    codes = a.acquire("key")[0], a.release("key", region), a.seal("key", region), a.drop("key", region)
    assert [named(code) for code in codes] == ["NO_SUCH_KEY", "PERMISSION_DENIED", "OK", "NO_SUCH_TOKEN"]
    _, region = a.acquire("key")
    assert a.setstr("key", "other") == a.setstr("key", "third") == 0
    assert ctypes.string_at(region.addr, region.length) == b"value"
    assert a.release("key", region) == 0
