"""An engine that serves without sharing appears in its agent's status and metrics, for as long as that is true."""

import json
import subprocess
import sys
from contextlib import closing

from p2pkv.connectors.link.notice import SharingNotice
from tests.cluster.agents import eventually


def shown(agent):
    findings = json.loads(agent.http("/v1/status")[1])["findings"]
    return "\n".join(each["text"] for each in findings if each["name"] == "sharing-disabled")


def test_notice_is_logged_once_replaced_and_cleared(cluster, caplog):
    (agent,) = cluster.start(1)
    with closing(SharingNotice(agent.socket, "vllm 7")) as notice:
        for _ in range(3):
            notice.disable("copy", "the pattern came back changed")
        assert notice.check == "copy" and caplog.text.count("the check copy failed") == 1
        assert "vllm 7, because the check copy failed: the pattern came" in eventually(lambda: shown(agent))
        assert agent.metric("p2pkv_engines_not_sharing") == 1
        notice.disable("pool", "\udcffé" * 100_000)
        eventually(lambda: "check pool" in shown(agent) and "check copy" not in shown(agent))
        notice.clear()
        eventually(lambda: not shown(agent))
        assert notice.check == "" and agent.metric("p2pkv_engines_not_sharing") == 0


def test_notice_reaches_an_agent_that_starts_later_or_restarts(cluster):
    (agent,) = cluster.start(1)
    with closing(SharingNotice(agent.socket, "vllm")) as notice:
        for _ in range(2):
            agent.kill()
            notice.disable("copy", "detail")
            agent.launch()
            agent.ready()
            eventually(lambda: shown(agent))
    eventually(lambda: not shown(agent))


def test_notice_ends_with_the_engine_and_does_not_keep_it_running(cluster):
    (agent,) = cluster.start(1)
    code = "import sys; from p2pkv.connectors.link import notice; "
    code += "notice.SharingNotice(sys.argv[1], 'e').disable('c', 'd'); [*sys.stdin]"
    with subprocess.Popen([sys.executable, "-c", code, agent.socket], stdin=subprocess.PIPE):
        eventually(lambda: shown(agent), 60)
    eventually(lambda: not shown(agent))
