"""The refusal of a release that is too old for a mixed cell."""

import json

import pytest

from p2pkv import __version__
from p2pkv.errors import AgentUnavailable
from tests.cluster.admin_api import OPERATOR, settings  # noqa: F401
from tests.cluster.agents import alive_peers, eventually, make_layout
from tests.cluster.commands import command
from tests.cluster.readiness import wait_until_ready
from tests.cluster.tiers import findings
from tests.upgrade.releases import ROOT, agent_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200), pytest.mark.parametrize("source", ["1.4.0"], indirect=True)]

REASON = f"runs p2pkv 1.4.0, but the newer node of {__version__} needs 1.5.0 or later"


def test_old_agent_is_refused_until_it_is_upgraded(cluster, released, settings, tmp_path):  # noqa: F811
    [new] = cluster.start(settings=settings)
    own = {"state_dir": tmp_path / "state", "peer.purge_s": 2}
    old = cluster.launch(seeds=[new.address], settings=own, program=agent_of(released)).ready()

    eventually(lambda: REASON in new.log(), 60)
    assert REASON in " ".join(command("status", agent=new).stdout.split())
    assert new.metric('p2pkv_cell_events_total{event="refused_old_release"}') == 1
    wait_until_ready(new)
    evicted = command("evict", "--everything", "--cell", "--json", agent=new, P2PKV_TOKEN=OPERATOR)
    [unconfirmed] = json.loads(evicted.stdout)["unconfirmed"]
    assert REASON in unconfirmed["reason"]

    eventually(lambda: findings(old, "seeds-refused"), 120)
    assert "incompatible protocol version" in old.log()
    assert not alive_peers(new) and not alive_peers(old)
    assert "Traceback" not in old.log() + new.log()

    assert old.terminate() == 0
    old.program = agent_of(ROOT)
    old.launch()
    old.ready()
    cluster.connected()
    assert not findings(new, "version-skew")


def test_client_refuses_an_old_agent(cluster, released):
    [old] = cluster.start(program=agent_of(released))
    with pytest.raises(AgentUnavailable, match=f"1.4.0 or earlier, but the client of {__version__} needs 1.5.0"):
        old.open(make_layout())
