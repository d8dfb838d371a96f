"""A replica whose hosts fetch equal KV from each other over a link that becomes slow, with real agents."""

import contextlib
import warnings
from collections import Counter
from functools import partial

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")

from p2pkv.fetch.cost_model import PROBE_INTERVAL_S
from p2pkv.types import Status, Tier
from p2pkv.wire.engine import Matched
from tests.cluster.agents import FOREVER_MS, Cluster, eventually
from tests.cluster.proxy import Proxy
from tests.vllm.prompts import prompt_of
from tests.vllm.sharded_fleet import CountingFleet, pool_of

pytestmark = pytest.mark.filterwarnings("ignore")
PREFILL_BLOCK_S = 0.2
SLOW_BYTES_PER_S = 400
"""A block, or a host's half of one, then takes at least three times as long to fetch as to compute."""
LATENT = ("mla",)
HYBRID = ("state", "mla")


class Replica:
    """An engine with two workers on each of two hosts. The agent of ``slow_host`` sends through :attr:`link`."""

    def __init__(self, stack, folder, kinds, slow_host=0, **options):
        cluster = stack.enter_context(Cluster())
        self.link = stack.enter_context(Proxy())
        [sender] = cluster.start(settings={"peer.advertise": self.link.address})
        self.link.target = sender.peer_port
        # An open circuit breaker would also decline the loads, and hide the estimate of the link.
        [receiver] = cluster.start(seeds=(self.link.address,), settings={"transport.stall_ms": FOREVER_MS})
        cluster.connected()
        self.fleet = CountingFleet([receiver, sender] if slow_host else [sender, receiver], folder)
        defaults = {"save": True, "direct": False, "cost_aware": True}
        self.engine = self.fleet.start([0, 0, 1, 1], defaults | options, kinds=kinds)
        stack.callback(self.engine.close)
        pace = self.engine.scheduler.connector._scheduler._pace
        pace.sample(0, PREFILL_BLOCK_S)
        pace.sample(9, PREFILL_BLOCK_S)
        pace.sample = lambda *_: None
        self.failed_loads = Counter()  # those in which a worker has waited for blocks, by request
        for worker in self.engine.model_executor.workers[::2]:
            self._count_failures(worker.p2pkv_worker)

    def _count_failures(self, worker):
        load_groups = worker._load_groups

        def counting(load, *arguments):
            is_loaded = load_groups(load, *arguments)
            self.failed_loads[load.request_id] += not is_loaded
            return is_loaded

        worker._load_groups = counting

    def save(self):
        """Return a prompt whose blocks are only in the arenas."""
        prompt = prompt_of()
        self.saved_keys = self.engine.add(prompt).block_hashes
        self.engine.computes()
        self.fleet.take(len(prompt))
        assert self.engine.scheduler.reset_prefix_cache()
        for layout in pool_of(self.engine).layouts:
            if not layout.window_tokens:
                self._wait_stored(layout, self.saved_keys)
        return prompt

    def _wait_stored(self, layout, keys):
        """Wait until both agents list the blocks in the arena. They estimate the speed of GPU pages separately."""
        holder = self.fleet.agents[layout.rank].node

        def is_listed(cache):
            depths = cache.match(keys, attributed=False).nodes.get(holder)
            return depths and depths[Tier.DRAM] == len(keys)

        for agent in self.fleet.agents:
            with agent.client() as client:
                eventually(partial(is_listed, client.open(layout)))

    def run(self, prompt):
        """Return the prompt's tokens by cause, and the number of its loads that failed after waiting for blocks."""
        self.failed_loads.clear()
        self.engine.computes(prompt)
        assert self.engine.scheduler.reset_prefix_cache()
        return self.fleet.take(len(prompt)), self.failed_loads.total()

    def slow_down(self):
        """Slow the link down, and let the agent find that out from one load."""
        prompt = self.save()
        self.link.rate = SLOW_BYTES_PER_S
        _, failed_loads = self.run(prompt)
        assert failed_loads == 1


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:
        yield partial(Replica, stack, tmp_path)


HIT = (Counter(cached=160, uncacheable=5), 0)
RECOMPUTED = (Counter(slow_fetch=160, uncacheable=5), 0)


def test_only_the_hosts_own_copies_are_loaded_over_a_link_that_is_known_to_be_slow(start):
    replica = start(LATENT)
    prompt = replica.save()
    replica.link.rate = 2 * SLOW_BYTES_PER_S
    layout = pool_of(replica.engine).layouts[0]
    replica.fleet.agents[1].open(layout).prefetch(replica.saved_keys[:3], deadline_ms=FOREVER_MS)
    assert replica.run(prompt) == (Counter(cached=48, slow_fetch=112, uncacheable=5), 0)
    assert replica.run(replica.save()) == RECOMPUTED


def test_retry_fetches_again_if_the_first_load_failed_without_a_timeout(start):
    replica = start(LATENT, cost_aware=False)
    prompt = replica.save()
    for connector in replica.engine.model_executor.workers:
        fail_once(connector.p2pkv_worker)
    assert replica.run(prompt) == HIT


def fail_once(worker):
    load_groups = worker._load_groups

    def failing(*_):
        worker._load_groups = load_groups
        return False

    worker._load_groups = failing


def accept_only(connector, count_of):
    """Answer a worker's lookups in place of its agent. ``count_of`` returns how many of the given keys to fetch."""

    def match(layout, query, deadline):
        count = count_of(query.keys)
        statuses = [Status.OK] * count + [Status.RECOMPUTE] * (len(query.keys) - count)
        return Matched(b"", 0, count, [], bytes(statuses))

    connector.p2pkv_worker._pages.match = match


def test_retry_loads_the_shortest_prefix_that_any_fetching_worker_accepts(start):
    replica = start(LATENT)
    prompt = replica.save()
    workers = replica.engine.model_executor.workers
    for counts in ((0, 0, 6, 4), (0, 0, 4, 6)):  # the first host fetches nothing, so it must not ask
        for connector, count in zip(workers, counts, strict=True):
            accepted = set(replica.saved_keys[:count])
            accept_only(connector, lambda keys, accepted=accepted: len(accepted.intersection(keys)))
        replica.engine.computes(prompt[:33])  # so that the load starts after two blocks
        replica.fleet.take(33)
        assert replica.run(prompt) == (Counter(cached=64, slow_fetch=96, uncacheable=5), 0)


def test_prompt_is_recomputed_if_the_retry_is_also_declined(start):
    replica = start(LATENT)
    prompt = replica.save()
    asked = []

    def all_but_last(keys):
        asked.append(len(keys))
        return len(keys) - 1

    accept_only(replica.engine.model_executor.workers[-1], all_but_last)
    assert replica.run(prompt) == RECOMPUTED
    assert asked == [10, 9]


@pytest.mark.long
def test_engine_that_ignores_the_cost_times_out_only_once(start):
    start(LATENT, cost_aware=False, load_deadline_ms=2000).slow_down()


@pytest.mark.long
@pytest.mark.parametrize(("kinds", "slow_host"), [(LATENT, 0), (HYBRID, 0), (HYBRID, 1)], ids=str)
def test_hits_return_when_the_link_recovers(start, kinds, slow_host):
    replica = start(kinds, slow_host)
    replica.slow_down()
    assert replica.run(replica.save()) == RECOMPUTED
    replica.link.rate = None
    eventually(lambda: replica.run(replica.save()) == HIT, 4 * PROBE_INTERVAL_S, poll_s_max=2.0)
