"""The last release's agents and routers stay in the cell, and this version's commands work with them."""

import pytest

from tests.cluster.admin_api import OPERATOR, settings  # noqa: F401
from tests.cluster.agents import alive_peers, eventually, make_layout
from tests.cluster.blocks import new_keys
from tests.cluster.commands import command
from tests.router.process import RouterProcess
from tests.upgrade.releases import agent_of, running_in

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


def test_released_router_and_agent_stay_in_the_cell(cluster, released):
    [new] = cluster.start()
    old = cluster.launch(seeds=[new.address], program=agent_of(released)).ready()
    program = running_in(released, "from p2pkv.cli import main; main(sys.argv[1:])")
    # The agent's HTTP port stands in for an engine, which the router needs in order to start.
    router = RouterProcess([f"http://127.0.0.1:{new.http_port}"], f"peer.seeds={new.address}", program=program)
    router.start()
    try:
        eventually(lambda: len(alive_peers(new)) == 2, 60)
        assert "queried 1 node and 1 router; 2 responded" in command("doctor", "--cluster", agent=new).stdout
        assert "refused a peer" not in new.log()
        assert "Traceback" not in old.log() + new.log()
    finally:
        router.__exit__()


def test_commands_read_a_released_agents_responses(cluster, released, settings):  # noqa: F811
    [old] = cluster.start(settings=settings, program=agent_of(released))
    layout = make_layout()
    old.open(layout).put(new_keys(1), [bytes(layout.block_bytes)])
    for line in ("status", "top -n 1", "doctor --cluster", "evict --everything", "evict --everything --cell", "drain"):
        ended = command(*line.split(), agent=old, P2PKV_TOKEN=OPERATOR)
        assert ended.returncode == 0, ended.stderr
