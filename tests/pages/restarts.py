"""Restart agents that have a keeper while engines access the arena, and count the wrong blocks."""

import ast
import contextlib
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from unittest import mock

from p2pkv import fence
from p2pkv.client import AgentClient
from p2pkv.launch.metrics import scrape, total
from p2pkv.store.arena import MEMFD_NAME
from tests.cluster import forked, mutant_agent
from tests.cluster.agents import FOREVER_MS, eventually
from tests.cluster.blocks import new_keys
from tests.cluster.transports import options
from tests.pages import fenced_engine
from tests.pages.fenced_engine import BATCH, BYTES, LAYOUT, PATIENCE_S, block_of

SLOTS = 128
ACCESSES = ("save", "load", "hold", "directory")
PATIENT = {"deadline_ms": PATIENCE_S * 1000}
NO_TIMEOUTS = {"store.lease_ttl_ms": FOREVER_MS, "transport.deadline_ms": PATIENCE_S * 1000}
PULLED = "p2pkv_peer_blocks_total"
FENCED, ADOPTED = "p2pkv_memory_fenced_slots", "p2pkv_memory_adopted_blocks"


def arena_descriptors(pid):
    """Return the paths of a process's descriptors of arenas."""
    found = []
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found += [path] * (MEMFD_NAME in os.readlink(path))
    return found


class Node(contextlib.ExitStack):
    """A keeper, an agent with these mutations, and an engine process. ``engine`` is its command."""

    def __init__(
        self, cluster, *mutations, engine=(sys.executable, fenced_engine.__file__), settings=NO_TIMEOUTS, **more
    ):
        super().__init__()
        self._mutated = mock.patch.object(forked, "_run", partial(mutant_agent.run_forked, ("hasty", *mutations)))
        settings = {"state_dir": cluster.directory / f"state{len(cluster.agents)}", **settings}
        keeper = cluster.launch_keeper()
        with self._mutated:
            (self.agent,) = cluster.start(capacity=str(SLOTS * BYTES), keeper=keeper, settings=settings, **more)
        log = self.enter_context(self.agent.log_path.open("ab"))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log, "bufsize": 0}
        environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
        self.engine = self.enter_context(subprocess.Popen([*engine, self.agent.socket], env=environment, **pipes))
        self.callback(self.engine.kill)
        self.call("counts")

    def call(self, *command):
        self.engine.stdin.write(f"{command!r}\n".encode())
        line = self.engine.stdout.readline()
        assert line, "the engine has exited"
        return ast.literal_eval(line.decode())

    def launch(self):
        with self._mutated:
            self.agent.launch()

    def restart(self, number=signal.SIGKILL):
        self.agent.signal(number)
        assert self.agent.wait(PATIENCE_S) in (0, -signal.SIGKILL)
        self.launch()
        self.agent.ready()

    def wait_reconnected(self, *, worker=True):
        expected = [self.epoch] * (2 + worker)
        eventually(lambda: self.call("epochs")[: len(expected)] == expected, PATIENCE_S, why="the engine reconnects")

    @property
    def epoch(self):
        """The agent's epoch, which is also its run if every start was completed."""
        return self.agent.nodes()["self"]["epoch"]

    def is_fenced(self):
        """Return whether any process holds the fence of an earlier run."""
        with arena_descriptors(self.agent.keeper.pid)[0].open("rb") as arena:
            return fence.is_active(arena.fileno(), 1, self.epoch - 1)

    def wait_unfenced(self):
        eventually(lambda: not self.agent.metric(FENCED), PATIENCE_S, why="the quarantine ends")

    @contextlib.contextmanager
    def cache(self):
        with AgentClient(self.agent.socket) as client:
            yield client.open(LAYOUT, **PATIENT)


def put(cache, keys):
    """Store as many blocks as fit, and return their keys."""
    for at in range(0, len(keys), 16):
        cache.put(some := keys[at : at + 16], [block_of(key) for key in some], **PATIENT)
    return keys


def read(cache, keys):
    """Return how many of the blocks are "correct" and "wrong"."""
    buffers = [bytearray(BYTES) for _ in keys]
    rows = zip(keys, buffers, cache.get_into(keys, buffers, **PATIENT), strict=True)
    return Counter("correct" if block == block_of(key) else "wrong" for key, block, hit in rows if hit)


def interrupt(node, access, *signals, meanwhile=lambda: None):
    """Pause an access, restart the agent, fill every slot that it hands out, and resume. Count the wrong blocks."""
    keys, before = new_keys(BATCH), node.call("counts")["wrong"]
    with node.cache() as cache:
        survivors = put(cache, new_keys(BATCH) + keys * (access != "save"))
    node.call("pause", access, keys)
    for number in signals:
        node.restart(number)
    node.wait_reconnected(worker=access != "save")
    assert node.is_fenced()
    meanwhile()
    with node.cache() as cache:
        assert read(cache, survivors) == {"correct": len(survivors)}
        cache.delete(survivors, **PATIENT)
        filling = put(cache, new_keys(SLOTS))
        node.call("resume")
        node.wait_reconnected()
        found = read(cache, filling)
        assert found.total() > SLOTS // 2
        cache.delete(filling, **PATIENT)
    eventually(lambda: not node.is_fenced(), PATIENCE_S, why=f"the engine releases its fence after a {access}")
    node.wait_unfenced()
    return found["wrong"] + node.call("counts")["wrong"] - before


def kill_at_random(cluster, kind, kills, seed, *mutations):
    """Kill the agents of two busy nodes, and return the totals of what happened. Fail on any wrong block."""
    rng, totals = random.Random(seed), Counter()
    keys = [rng.randbytes(32) for _ in range(3 * SLOTS)]
    with (
        Node(cluster, *mutations, **options(kind)) as a,
        Node(cluster, *mutations, seeds=(a.agent.address,), **options(kind)) as b,
    ):
        for at, node in enumerate((a, b)):
            with node.cache() as cache:
                node.call("churn", rng.getrandbits(32), put(cache, keys[at::2]), keys)
        for kill in range(kills):
            node, peer = rng.sample((a, b), 2)
            for reader in (node, peer):
                _wait_for_a_pull(reader.agent, options(kind)["transport"])
            if stopped := kill % 3 == 0:
                node.call("pause", "save")
                node.engine.send_signal(signal.SIGSTOP)
            time.sleep(rng.uniform(0, 0.2))
            node.agent.kill()
            _set_seed(node.agent, peer.agent.address)
            node.launch()
            if kill % 5 == 1:  # also during startup and adoption
                time.sleep(rng.uniform(0, 0.2))
                node.agent.kill()
                node.launch()
            assert node.agent.ready().metric(ADOPTED), f"kill {kill} led to a cold start"
            totals.update(kills=1, stopped=stopped, fenced=bool(node.agent.metric(FENCED)))
            with node.cache() as cache:
                totals += read(cache, _local(cache, keys))
                filling = put(cache, rng.sample(keys, SLOTS))
                if stopped:
                    node.engine.send_signal(signal.SIGCONT)
                    node.call("resume")
                node.wait_reconnected()
                totals += read(cache, _local(cache, filling))
            wrong = totals["wrong"] + sum(each.call("counts")["wrong"] for each in (a, b))
            assert not wrong, f"WRONG KV after kill {kill} with seed {seed}"
        for node in (a, b):
            node.wait_unfenced()
            eventually(lambda node=node: node.call("counts").keys() >= {"load", "hold", "get", "job"}, PATIENCE_S)
            totals.update(node.call("counts"))
    assert (totals["wrong"], totals["registrations"]) == (0, 2)
    return totals


def _local(cache, keys):
    return [key for key, where in zip(keys, cache.match(keys, **PATIENT).present, strict=True) if where == "local"]


def _set_seed(agent, address):
    others = agent.arguments[:-2] if agent.arguments[-2] == "--seed" else agent.arguments
    agent.arguments = [*others, "--seed", address]


def _wait_for_a_pull(agent, transport):
    def pulled():
        return total(scrape(f"http://127.0.0.1:{agent.http_port}", PULLED), PULLED, transport=transport)

    before = pulled()
    eventually(lambda: pulled() > before, PATIENCE_S, why=f"{agent.name} reads from its peer over {transport}")
