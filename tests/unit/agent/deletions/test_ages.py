"""The bound on the age of a node's blocks is never too young, and does not drift."""

import math
import random

from p2pkv.agent.deletions.ages import UNKNOWN, BlockAge
from p2pkv.wire.deletions import STARTS_MAX


class Hosts:
    """Agents whose clocks have different offsets."""

    def __init__(self):
        self.now = 0.0
        self.offsets = {}
        self.rng = random.Random(0)

    def start(self):
        offset = self.rng.uniform(0, 1e6)
        age = BlockAge(self.rng, lambda: self.now + offset)
        self.offsets[age] = offset
        self.now += 10
        return age

    def pull(self, reader, source):
        reader.inherit(source.oldest)
        asked_at = self.now + self.offsets[reader]
        self.now += 0.5
        answered_at = self.now + self.offsets[source]
        self.now += 0.5
        reader.learn(source.times_of(reader.oldest), answered_at, asked_at)

    def stored_since(self, age):
        return age.stored_since(age.oldest) - self.offsets[age]


def test_nodes_that_pull_from_each_other_settle_on_the_oldest_start():
    hosts = Hosts()
    nodes = [hosts.start() for _ in range(5)]
    first = nodes[0].oldest
    for _ in range(500):
        hosts.pull(*hosts.rng.sample(nodes, 2))
    assert all(node.oldest == first and -1 < hosts.stored_since(node) <= 0 for node in nodes)


def test_after_a_reboot_the_age_is_unknown_until_a_peer_supplies_it():
    hosts = Hosts()
    earlier_run, peer, node = (hosts.start() for _ in range(3))
    hosts.pull(peer, earlier_run)
    node.restore(earlier_run.times_of(earlier_run.oldest), same_boot=False)
    assert hosts.stored_since(node) == -math.inf and node.lacks_times
    hosts.pull(node, peer)
    assert -2 < hosts.stored_since(node) <= 0


def test_too_many_starts_make_the_age_unknown():
    node = Hosts().start()
    node.inherit(range(1, STARTS_MAX + 1))
    assert node.oldest == {UNKNOWN} and node.stored_since(node.oldest) == -math.inf
