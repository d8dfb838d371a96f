"""Tests that the leaf policy appends a store's blocks without their prompt, and with the same result."""

import random

import msgspec

from p2pkv.index.hashing import pack_keys
from p2pkv.store.eviction.reuse import KNOWN_MIN, History, ReuseAware, Snapshot


def append(policy: ReuseAware, prompt: range, first: int, now: float) -> bool:
    grown = policy.grow(prompt[first - 1], pack_keys(prompt[first:]), now)
    if not grown:
        policy.extend(prompt, first, now)
    return grown


def test_growing_evicts_the_same_blocks_as_extending() -> None:
    rng, growing, extending, lengths, grown = random.Random(0), ReuseAware(999), ReuseAware(999), [1] * 5, 0
    for number in range(5):
        for policy in growing, extending:
            policy.use([number << 20], number - 5)
    for now in range(400):
        first = lengths[number := rng.randrange(5)]
        lengths[number] += rng.randint(1, 6)
        prompt = range(number << 20, (number << 20) + lengths[number])
        if rng.random() < 0.1:
            for policy in growing, extending:
                policy.use(prompt[: now + 1], now)
        grown += append(growing, prompt, first, now)
        extending.extend(prompt, first, now)
        if now % 20 == 0:
            assert growing.evict(30, now) == extending.evict(30, now)
    assert grown > 200 and growing.evict(9_999, 400) == extending.evict(9_999, 400)


def test_grown_prompts_leave_the_history() -> None:
    policy = ReuseAware(100)
    for number in range(40):
        for end in range(2_000, 5_000, 1_000):
            append(policy, range(number << 20, (number << 20) + end), end - 1_000, number)
        policy.evict(4_000, number)
    assert policy.leaves.known <= KNOWN_MIN
    assert not policy.grow(3_999, pack_keys([4_000]), 40)


def test_growth_survives_a_restart() -> None:
    history = list[History]()
    policy, restored = ReuseAware(999, history.append), ReuseAware(999)
    for end in range(20, 101, 10):
        append(policy, range(end), end - 10, end)
        if end == 50:
            history[:] = [msgspec.msgpack.decode(b"".join(policy.snapshot(end)), type=Snapshot)]
    restored.restore(msgspec.msgpack.decode(msgspec.msgpack.encode(history), type=list[History]), 100)
    assert list(restored.evict(999, 100)) == list(range(100))[::-1]
