"""Check the gossip protocol's guarantees and the simulator's predictions on eight hosts with 10% packet loss."""

from __future__ import annotations

import random
import re
import statistics
import time
from collections import Counter
from collections.abc import Iterator

import pytest

from p2pkv.gossip._gossip import Simulation
from p2pkv_benchmarks.harness.netns import unavailable_reason
from tests.netns.hosts import Hosts

pytestmark = [pytest.mark.root, pytest.mark.cluster, pytest.mark.timeout(280)]

HOSTS = 8
LOSS = 0.1
PUTS = 400
"""Number of samples. With only 150, the mean varies by 8 ms, too much for the tolerance left after real overhead."""
DEATHS = 4


@pytest.fixture(scope="module", autouse=True)
def _namespaces() -> None:
    if why := unavailable_reason():
        pytest.skip(f"NO NETWORK NAMESPACES ({why}): real agents are not tested with loss and partitions")


@pytest.fixture(scope="module")
def _cell() -> Iterator[Hosts]:
    with Hosts(HOSTS) as made:
        made.network.loss(LOSS)
        made.start_all()
        made.wait_converged(60.0)
        yield made


@pytest.fixture
def hosts(_cell: Hosts, request: pytest.FixtureRequest) -> Hosts:
    """Return the shared eight-agent cell. Each test must leave it running and converged."""
    request.node.clusters = [_cell.cluster]
    return _cell


def simulated_ms(seed: int) -> list[float]:
    """Return the simulated delays, in milliseconds, until a change is visible on all nodes."""
    cell = Simulation(HOSTS, seed, loss=LOSS, latency_s=0.0001, whole_sets=True, seeds=2)
    rng = random.Random(seed)
    for node in range(HOSTS):
        cell.start(node)
    cell.run(5.0)
    cell.measure(True)
    for _ in range(PUTS):
        cell.write(rng.randrange(HOSTS), 1, False)
        cell.run(rng.uniform(0.3, 0.5))
    cell.run(5.0)
    return list(cell.visible_ms)


def simulated_deaths_s(seed: int) -> list[float]:
    """Return the simulated delays, in seconds, until all nodes detect a crash."""
    found = []
    for turn in range(8):
        cell = Simulation(HOSTS, seed + turn, loss=LOSS, latency_s=0.0001, whole_sets=True, seeds=2)
        for node in range(HOSTS):
            cell.start(node)
        cell.run(5.0 + turn * 0.017)
        cell.crash(3)
        cell.run(8.0)
        found.append(cell.known_after(3))
    return found


def test_propagation_delay_matches_simulator(hosts: Hosts) -> None:
    rng = random.Random(5)
    seen = []
    for _ in range(PUTS):
        owner = rng.randrange(HOSTS)
        began = time.monotonic()
        keys = hosts.put(owner)
        hosts.wait_visible(owner, keys)
        seen.append((time.monotonic() - began) * 1e3)
        time.sleep(rng.uniform(0.0, 0.1))  # vary the phase relative to the agents' timers
    expected = [ms for seed in range(8) for ms in simulated_ms(seed)]
    print(f"visible at all {HOSTS}, ms: mean {statistics.mean(seen):.0f} (simulated {statistics.mean(expected):.0f}), "
          f"p90 {statistics.quantiles(seen, n=10)[-1]:.0f} ({statistics.quantiles(expected, n=10)[-1]:.0f}), "
          f"slowest {max(seen):.0f} ({max(expected):.0f})")  # fmt: skip
    assert statistics.mean(seen) == pytest.approx(statistics.mean(expected), rel=0.2)
    hosts.wait_converged()


def test_failure_detection_time_matches_simulator(hosts: Hosts) -> None:
    took = []
    for turn in range(DEATHS):
        victim = 2 + turn
        node = hosts.agent(victim).node
        hosts.kill(victim)
        took.append(hosts.wait_unreachable(node))
        assert all(
            peer["state"] == "alive" or other == node
            for host in hosts.up for other, peer in hosts.others(host).items()
        ), hosts.describe()  # fmt: skip
        hosts.start(victim)
        hosts.ready(victim)
        hosts.wait_converged()
    expected = simulated_deaths_s(1)
    real, virtual = ([round(s, 2) for s in some] for some in (took, expected))
    print(f"all nodes detected the crash after {real} s, simulated {virtual}")
    # Real detection can be faster: a broken connection is noticed before the silence timeout.
    assert statistics.mean(took) <= 1.2 * statistics.mean(expected) and max(took) < 3.5


def test_stopped_agent_is_unreachable_until_resumed(hosts: Hosts) -> None:
    node = hosts.agent(4).node

    def suspicions(host: int) -> int:  # of this node only, because packet loss can also break other peers' connections
        return len(re.findall(rf"stopped using the index of peer .*{node}", hosts.agent(host).log_path.read_text()))

    before = {host: suspicions(host) for host in hosts.up if host != 4}
    own = Counter(hosts.counts(4))
    hosts.stop(4)
    began = time.monotonic()
    for host in before:
        while hosts.others(host)[node]["state"] == "alive":
            assert time.monotonic() - began < 6.0
    hosts.resume(4)
    hosts.wait_converged()
    added = [suspicions(host) - count for host, count in before.items()]
    events = Counter(hosts.counts(4)) - own
    assert events["silent"] == 0, "the resumed agent must not suspect its peers"
    assert min(added) == 1
    # A handshake whose WELCOME was lost times out during the stop. That peer then sees a broken connection.
    assert sum(added) <= len(added) + events["dial_failures"]


def test_partitioned_halves_keep_working_and_rejoin(hosts: Hosts) -> None:
    left, right = [0, 2, 4, 6], [1, 3, 5, 7]
    hosts.network.partition(left, right)
    nodes = {host: hosts.agent(host).node for host in hosts.up}
    began = time.monotonic()
    for host in hosts.up:
        away = {nodes[other] for other in (right if host in left else left)}
        while away & {n for n, peer in hosts.others(host).items() if peer["state"] == "alive"}:
            assert time.monotonic() - began < 10.0
    for host in (0, 1):
        half = left if host in left else right
        assert hosts.cache(half[1]).match(hosts.stored[half[2]][:8]).anywhere == len(hosts.stored[half[2]][:8])
        hosts.put(host, 20)
    hosts.network.heal()
    took = hosts.wait_converged(10.0)
    print(f"a partition healed in {took:.1f} s")


def test_one_way_cut_marks_peer_unreachable_only_at_the_receiver(hosts: Hosts) -> None:
    hosts.network.cut(5, 6)  # host 6 receives nothing from host 5
    receiver, sender = hosts.agent(6).node, hosts.agent(5).node
    began = time.monotonic()
    while hosts.others(6)[sender]["state"] == "alive":
        assert time.monotonic() - began < 6.0
    for host in hosts.up:
        if host != 6:
            assert hosts.others(host)[sender]["state"] == "alive" if host != 5 else True
    assert hosts.others(5)[receiver]["state"] == "alive", "host 5 still receives from host 6"
    hosts.network.heal()
    hosts.wait_converged(10.0)


def test_key_rotation_under_load_loses_no_frames(hosts: Hosts, request: pytest.FixtureRequest) -> None:
    hosts.network.loss(0)  # lost SYNs also make a peer unreachable
    request.addfinalizer(lambda: hosts.network.loss(LOSS))
    hosts.wait_converged()
    refused = ("frames_unknown_key", "frames_forged", "frames_malformed")
    before = {host: hosts.counts(host) for host in hosts.up}
    installed = hosts.keys("install")
    old, new = installed["installed"]
    for step in (("use", new), ("remove", old)):
        for host in hosts.up:
            hosts.put(host, 10)
        hosts.keys(*step)
    for host in hosts.up:
        hosts.put(host, 10)
    hosts.wait_converged()
    for host in hosts.up:
        after = hosts.counts(host)
        assert {name: after.get(name, 0) - before[host].get(name, 0) for name in refused} == dict.fromkeys(refused, 0)
        assert after.get("hidden", 0) == before[host].get("hidden", 0)


def test_all_agents_are_restarted_one_after_another(hosts: Hosts) -> None:
    for host in range(HOSTS):
        hosts.restart(host)
        hosts.put(host, 5)
    took = hosts.wait_converged()
    print(f"converged {took:.1f} s after the last of {HOSTS} restarts")


def test_node_without_state_rejoins_with_new_id(hosts: Hosts) -> None:
    before = hosts.agent(7).node
    hosts.wipe(7)
    hosts.put(7, 3)
    assert hosts.agent(7).node != before
    hosts.wait_converged()
