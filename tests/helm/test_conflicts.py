"""Check that the chart refuses combinations of values that cannot work, and accepts their nearest working ones."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from p2pkv.config import Config, load
from p2pkv.errors import ConfigError
from tests.helm.charts import PRESETS, Object, one, render, render_error

DEFAULTS = Config()


@pytest.mark.parametrize(
    ("setting", "value", "repair"),
    [
        ("peer.port", 7840, {"config.http.port": 7841}),
        ("peer.silence_ms", 3 * DEFAULTS.peer.heartbeat_ms - 1, {"config.peer.silence_ms": 600}),
        ("peer.heartbeat_ms", DEFAULTS.peer.silence_ms // 3 + 1, {"config.peer.silence_ms": "10s"}),
        ("pool.bandwidth", "0%", {"config.pool.bandwidth": "0.5%"}),
        ("pool.bandwidth", "101%", {"config.pool.bandwidth": "100%"}),
        ("pool.bandwidth", "1KiB", {"config.pool.bandwidth": 1 << 20}),
        ("pool.bandwidth", 0, {"config.pool.bandwidth": "auto"}),
        ("router.priorities", ["chat=1"], {"config.router.queue_size": 10}),
        ("router.tenant_header", "authorization", {"config.router.queue_size": DEFAULTS.router.requests_max - 1}),
        ("router.queue_size", DEFAULTS.router.requests_max, {"config.router.requests_max": 1_000_000}),
        ("events.replay", "tcp://*:5558", {"config.events.publish": "tcp://*:5557"}),
        ("events.subscribe_replay", ["ipc:///a", "ipc:///b"], {"config.events.subscribe": "ipc:///c,ipc:///d"}),
    ],
    ids=str,
)
def test_the_chart_refuses_what_the_agent_refuses(setting: str, value: object, repair: Object, tmp_path: Path) -> None:
    section, name = setting.split(".")
    path = tmp_path / "p2pkv.yaml"
    path.write_text(yaml.safe_dump({section: {name: value}}))
    with pytest.raises(ConfigError):
        load(path, environ={})
    values = {f"config.{setting}": value}
    assert f"config.{setting}" in render_error(values)

    path.write_text(one(render(values | repair), "ConfigMap")["data"]["p2pkv.yaml"])
    load(path, environ={})


@pytest.mark.parametrize(
    ("values", "cause", "repair"),
    [
        ({"config.disk.path": "/var/lib/p2pkv"}, "two volumes", {"config.disk.path": "/var/lib/p2pkv/disk"}),
        ({"config.events.publish": "ipc:///run/a/p2pkv/events"}, "read-only", {"engines.directory": "/run/a/p2pkv"}),
        ({"config.store.extent": "1TiB"}, "one extent", {"config.store.capacity": "1024GiB"}),
        (
            {"hostNetwork": True, "config.http.host": "127.0.0.1", "metrics.serviceMonitor.enabled": True},
            "config.http.host",
            {"metrics.serviceMonitor.enabled": False},
        ),
        (
            {"config.peer.host": "localhost", "metrics.rules.enabled": True},
            "P2pkvSeedsRefused",
            {"config.peer.host": "0.0.0.0"},
        ),
        ({"resources.limits.cpu": "1500m"}, "resources.requests.cpu", {"resources.requests.cpu": 1.5}),
        (
            {"config.router.tenant_header": "authorization"},
            "queue_size",
            {"extraEnv": [{"name": "P2PKV_ROUTER_QUEUE_SIZE", "value": "10"}]},
        ),
    ],
)
def test_a_conflict_is_refused_with_its_cause(values: Object, cause: str, repair: Object) -> None:
    assert cause in render_error(values)
    render(values | repair)


def test_the_nvme_presets_disks_do_not_spread_to_every_node() -> None:
    files = PRESETS["vllm-nvme"] + PRESETS["minimal"]
    assert "root disk" in render_error({}, files=files)
    render({"nodeSelector": {"disks": "nvme"}}, files=files)
    render({"config.disk.path": "/data/p2pkv"}, files=PRESETS["minimal"])
