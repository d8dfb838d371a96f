"""The eviction policy receives lookups in the background, and LRU takes over if it fails."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from p2pkv.agent.placement import eviction
from p2pkv.agent.placement.eviction import Eviction
from p2pkv.errors import ConfigError
from p2pkv.index.chain import Chain
from p2pkv.store.eviction.lru import Lru
from p2pkv.store.eviction.policy import Key
from p2pkv.wire.protect import Protect
from tests.unit.agent.tiers.prompts import LAYOUT, PAGE, keys_of, put, turns
from tests.unit.store.single_blocks import SingleBlockStore


class RecordingPolicy(Lru):
    """A policy that records the lookups that it receives."""

    told: list[int] = []
    times: list[float] = []

    def use(self, chain: Sequence[Key], now: float) -> None:
        self.told.append(len(chain))
        self.times.append(now)
        super().use(chain, now)

    def evict(self, count: int, now: float) -> list[Key]:
        self.times.append(now)
        return super().evict(count, now)


class Broken(Lru):
    """A policy that raises an exception."""

    def evict(self, count: int, now: float) -> list[Key]:
        raise ZeroDivisionError


async def test_failing_policy_is_logged_once_and_lru_takes_over(caplog: pytest.LogCaptureFixture) -> None:
    store = SingleBlockStore(100 * PAGE, extent_bytes=100 * PAGE)
    namespace, policy = store.register(LAYOUT), Eviction(store, f"{__name__}:Broken")
    for number in range(5):
        policy.on_lookup(Chain.of(namespace, keys := keys_of(f"prompt {number}", 60)))
        put(store, namespace, keys)
        policy.on_blocks_stored([])
        await turns()
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert all(store.present(namespace, keys)) and store.stats().evictions_total == 200


async def test_protected_saves_stay_although_the_policy_selects_them() -> None:
    store = SingleBlockStore(100 * PAGE, extent_bytes=100 * PAGE)
    namespace, policy = store.register(LAYOUT), Eviction(store, "lru")
    prompts = [Chain.of(namespace, keys_of(f"prompt {number}", 20)) for number in range(10)]
    policy.protect_saves(prompts[0], 3_600)
    for prompt in prompts:
        policy.on_lookup(prompt)
        await turns()
        policy.on_protect(Protect(bytes(8), 1))  # as a router does for any waiting request
        put(store, namespace, prompt.hashes)
        policy.on_blocks_stored(prompt.unpacked)
        await turns()
    assert all(store.present(namespace, prompts[0].hashes))
    assert not any(store.present(namespace, prompts[1].hashes))


async def test_lookup_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eviction, "WAITING_BLOCKS_MAX", 100)
    monkeypatch.setattr(RecordingPolicy, "told", [])
    store = SingleBlockStore(100 * PAGE)
    namespace, policy = store.register(LAYOUT), Eviction(store, f"{__name__}:RecordingPolicy")
    for _ in range(5):
        policy.on_lookup(Chain.of(namespace, keys_of("prompt", 60)))
    assert not RecordingPolicy.told, "nobody waits for the policy"
    await turns()
    assert RecordingPolicy.told == [60, 60]


async def test_policy_clock_is_monotonic_with_a_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eviction, "STEP_BLOCKS", 1)
    monkeypatch.setattr(RecordingPolicy, "times", [])
    store = SingleBlockStore(100 * PAGE, extent_bytes=100 * PAGE)
    namespace, policy = store.register(LAYOUT), Eviction(store, f"{__name__}:RecordingPolicy")
    for number in range(20):
        policy.on_lookup(Chain.of(namespace, keys := keys_of(f"prompt {number}", 30)))
        put(store, namespace, keys)
    await turns()
    assert len(RecordingPolicy.times) > 20 and RecordingPolicy.times == sorted(RecordingPolicy.times)


async def test_lookups_of_a_dropped_namespace_are_discarded() -> None:
    store = SingleBlockStore(100 * PAGE)
    namespace, policy = store.register(LAYOUT), Eviction(store, "ours")
    policy.on_lookup(Chain.of(namespace, keys_of("prompt", 60)))
    await turns()
    policy.on_lookup(Chain.of(namespace, keys_of("prompt", 60)))
    store.drop_namespace(namespace)
    await turns()
    other = store.register(LAYOUT.replace(model="other"))
    policy.on_lookup(Chain.of(other, keys_of("prompt", 60)))
    await turns()
    store.check_integrity()


@pytest.mark.parametrize("name", ["belady", "no_such_module:Lru"])
def test_unknown_policy_is_a_config_error(name: str) -> None:
    with pytest.raises(ConfigError, match=r"store\.eviction") as refused:
        Eviction(SingleBlockStore(100 * PAGE), name)
    assert refused.value.hint
