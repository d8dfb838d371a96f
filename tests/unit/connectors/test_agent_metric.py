"""The gauge from which routers learn an engine's layout."""

from prometheus_client import generate_latest

from p2pkv.connectors.link.agent_metric import AgentMetric
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.link.store import Store
from p2pkv.scheduler.engines.load import read_load
from p2pkv.types import layout_id
from tests.cluster.agents import Cluster, make_layout


def test_store_reports_its_primary_layout_until_it_withdraws():
    layout = make_layout(engine="sglang")
    with Cluster() as cluster:
        [agent] = cluster.start()
        store = Store(StoreOptions(socket=agent.socket), "test", AgentMetric("sglang", "m", ""))
        for each in layout, layout.replace(group=1):
            store.open(each)
        assert read_load(generate_latest().decode()).layout == layout_id(layout.namespace)
        store.withdraw()
        assert read_load(generate_latest().decode()).layout == 0
        store.close()
