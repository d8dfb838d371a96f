"""Fixtures for three nodes that run the chart's agents, shared by the tests in this package."""

from __future__ import annotations

import shutil
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv.bench.harness import netns
from tests.helm.cell import AGENTS, DNS, SPARE, Cell
from tests.helm.charts import ROOT, one
from tests.helm.cluster_dns import DOMAIN, ClusterDns
from tests.helm.pods import AGENT_IMAGE, Image, Pod

SERVICES = {  # the variables of Services named p2pkv and p2pkv-peer, which look like agent settings
    "P2PKV_SERVICE_HOST": "10.96.0.9", "P2PKV_SERVICE_PORT": "7841", "P2PKV_PORT": "tcp://10.96.0.9:7841",
    "P2PKV_PORT_7841_TCP": "tcp://10.96.0.9:7841", "P2PKV_PEER_PORT": "tcp://10.96.0.8:7841",
}  # fmt: skip


@pytest.fixture(scope="package")
def cell() -> Iterator[Cell]:
    """Create the nodes, with their DNS server on a separate host."""
    if lacks := netns.unavailable_reason():
        pytest.skip(f"needs network namespaces: {lacks}")
    with netns.Network(SPARE + 1) as network:
        directory = Path(tempfile.mkdtemp(prefix="p2pkv-pods-"))
        directory.chmod(0o755)
        try:
            made = Cell(directory, network)
            service = f"{one(made.objects, 'Service')['metadata']['name']}.llm.svc.{DOMAIN}"
            records = {service: [node.address for node in made.nodes[:AGENTS]]}
            with ClusterDns(network.names[DNS], network.address(DNS), records):
                try:
                    yield made
                finally:
                    made.end()
        finally:
            shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="package")
def agents(cell: Cell) -> list[Pod]:
    """Start three agents and wait for readiness. The first gets Service variables, which the chart disables."""
    pods = [cell.start(0, cell.spec | {"enableServiceLinks": True}, services=SERVICES), cell.start(1), cell.start(2)]
    return [pod.ready() for pod in pods]


@pytest.fixture(scope="package")
def agent_image(tmp_path_factory: pytest.TempPathFactory) -> Image:
    """Return the agent's image, including the copy of the package that engines import."""
    [metadata] = Path(sysconfig.get_path("purelib")).glob("p2pkv-*.dist-info")  # vLLM finds the plugin through it
    package = tmp_path_factory.mktemp("image") / "engine"
    ignored = shutil.ignore_patterns("*.cpp", "*.hpp", "__pycache__")
    for module in (ROOT / "p2pkv", metadata):
        shutil.copytree(module, package / module.name, ignore=ignored)
    return Image(AGENT_IMAGE.path, AGENT_IMAGE.trees, {"/opt/p2pkv/engine": str(package)})
