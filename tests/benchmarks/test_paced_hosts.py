"""How a paced replica's capacities are split among its hosts. No process is started."""

import contextlib
from pathlib import Path

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.harness.netns import Network
from p2pkv_benchmarks.paced.engines import NEWEST, EngineSizes, Launcher
from p2pkv_benchmarks.paced.nodes import Nodes, NodeSpec

HOST_TOKENS = 96_000


def two_replicas(logs, cache, hosts=2, **fields):
    spec = NodeSpec(cache, EngineSizes(20_000, 64_000, hosts=hosts), HOST_TOKENS, **fields)
    launcher = Launcher(Path("python"), Path("fork.sock"), {}, NEWEST)
    return contextlib.closing(Nodes(launcher, spec, Network(3 * hosts + 1), range(2), logs))


@pytest.mark.parametrize(("hosts", "expected"), [(1, [[0], [1], [2]]), (2, [[0, 3], [1, 4], [2, 5]])])
def test_a_replica_has_the_number_of_its_first_host_and_all_hosts_are_seeds(tmp_path, hosts, expected):
    with two_replicas(tmp_path, "p2pkv", hosts) as nodes:
        assert [list(nodes.hosts_of(replica)) for replica in range(3)] == expected
        assert nodes.seeds == [nodes.address(host) for host in expected[0] + expected[1]]


def test_each_host_stores_its_half_of_every_token_in_its_own_store(tmp_path):
    with two_replicas(tmp_path, "mooncake") as nodes:
        replica_bytes = HOST_TOKENS * nodes.spec.engine.token_bytes
        for host in nodes.hosts_of(1):
            setup = nodes._setup(host)
            assert f"-global_segment_size={replica_bytes // 2}" in setup.daemon
            assert setup.transfer_config["kv_connector_extra_config"]["preferred_segment"].startswith(
                f"{nodes.address(host)}:"
            )


@pytest.mark.parametrize(
    ("cache", "fields"),
    [("offload", {"ssd_tokens": 500_000}), ("lmcache", {}), ("p2pkv", {"connector": Connector.TIER})],
)
def test_a_cache_that_cannot_span_hosts_is_rejected_before_anything_starts(tmp_path, cache, fields):
    with two_replicas(tmp_path, cache, **fields) as nodes:
        with pytest.raises(InvalidArgument, match="cannot run on a replica of several hosts"):
            nodes.start()
        assert not nodes.processes
