"""Tests the tables by index key, and lists of runs, against dictionaries and per-block lists."""

import random
import weakref

from p2pkv.index.hashing import pack_keys
from p2pkv.index.key_map import KeyMap, RecentKeys
from p2pkv.index.runs import combined
from p2pkv.ranges import equal_runs


class Value:
    pass


def test_key_map_equals_a_dict_and_frees_unused_values() -> None:
    rng, table, model, alive = random.Random(0), KeyMap[Value](), dict[int, Value](), weakref.WeakSet[Value]()
    for _ in range(500):
        keys = rng.choices(range(60), k=rng.randrange(30))
        value = model.get(rng.randrange(60))
        if rng.random() < 0.6:
            alive.add(value := value or Value())
            table.assign(pack_keys(keys), value)
            model |= dict.fromkeys(keys, value)
        else:
            table.discard(pack_keys(keys), value)
            model = {key: each for key, each in model.items() if key not in keys or value not in (None, each)}
        value, everything = None, pack_keys(range(60))
        assert {at: each for run, each in table.runs(everything) for at in run if each} == model
        assert table.has(everything) == bytes(key in model for key in range(60))
        assert (len(table), table.get(0), set(alive)) == (len(model), model.get(0), set(model.values()))


def test_recent_keys_keep_two_generations_and_prefer_the_newer() -> None:
    table = RecentKeys[str](3)
    for first, value in (0, "a"), (2, "b"), (4, "c"):
        table.assign(pack_keys(range(first, first + 3)), value)
    assert table.runs(pack_keys(range(7))) == [(range(2), None), (range(2, 4), "b"), (range(4, 7), "c")]
    assert table.has(pack_keys(range(8))) == bytes([0, 0, 1, 1, 1, 1, 1, 0])


def test_combined_runs_equal_combined_blocks() -> None:
    rng = random.Random(0)
    for length in range(40):
        left, right = (bytes(rng.choices([0, 1, 1, 1, 2], k=length)) for _ in range(2))
        assert combined(equal_runs(left), equal_runs(right), max) == list(equal_runs(bytes(map(max, left, right))))
