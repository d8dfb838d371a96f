"""Parses every documented ``--kv-transfer-config`` with vLLM's own command line."""

from __future__ import annotations

import warnings
from functools import partial
from types import SimpleNamespace

import pytest

from tests.unit.docs.transfer_configs import transfer_configs

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
    from vllm.config import ParallelConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.engine.arg_utils import EngineArgs
    from vllm.plugins import load_general_plugins
    from vllm.utils.argparse_utils import FlexibleArgumentParser

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.parametrize(("place", "text"), transfer_configs())
def test_vllm_accepts_every_documented_config(place: str, text: str) -> None:
    load_general_plugins()
    parser = EngineArgs.add_cli_args(FlexibleArgumentParser())
    config = parser.parse_args(["--kv-transfer-config", text]).kv_transfer_config
    connector = KVConnectorFactory.get_connector_class(config)
    assert KVConnectorFactory.get_connector_class_by_name(config.kv_connector) is connector, "as MultiConnector asks"

    registry = CollectorRegistry()
    kinds = {kind: partial(kind, registry=registry) for kind in (Counter, Gauge, Histogram)}
    engine = SimpleNamespace(kv_transfer_config=config, parallel_config=ParallelConfig())
    connector.build_prom_metrics(engine, kinds, ["engine"], {0: ["0"]})
    assert "vllm:p2pkv_load_failures" in {metric.name for metric in registry.collect()}
    if config.kv_connector.startswith("P2PKV"):
        counters = [metric for metric in registry.collect() if metric.type == "counter" and "p2pkv" in metric.name]
        assert [metric.name for metric in counters if not metric.samples] == [], "counters must start at 0"
