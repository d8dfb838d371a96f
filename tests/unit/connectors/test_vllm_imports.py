"""What a user is told when a vLLM connector cannot be imported or registered."""

import sys

import pytest

from p2pkv.connectors import plugin, vllm
from p2pkv.errors import ConfigError


@pytest.mark.parametrize(("missing", "words"), [("vllm.config", "installed vLLM"), ("p2pkv._native", "another Python")])
def test_import_error_names_the_package_at_fault(monkeypatch, missing, words):
    def fail(*_):
        raise ModuleNotFoundError(f"No module named {missing!r}", name=missing)

    monkeypatch.setattr(vllm.importlib, "import_module", fail)
    with pytest.raises(ConfigError, match=words):
        _ = vllm.P2PKVConnector


def test_plugin_does_not_stop_a_vllm_whose_factory_has_moved(monkeypatch):
    warnings = []
    monkeypatch.setitem(sys.modules, "vllm.distributed.kv_transfer.kv_connector.factory", None)
    monkeypatch.setattr(plugin.logging.getLogger("vllm.p2pkv"), "warning", lambda text, *_: warnings.append(text))
    plugin.register()
    assert "kv_connector_module_path" in warnings[0]
