"""An agent survives deeply nested JSON in HTTP requests and in its stored files."""

import json

import pytest

from tests.nesting import DEPTHS, QUICK_DEPTHS, nested_values

pytestmark = [pytest.mark.cluster]

TOKEN = "an-operator-s-token-of-tests"


@pytest.mark.parametrize("depths", [QUICK_DEPTHS, pytest.param(DEPTHS, marks=pytest.mark.long)], ids=["some", "all"])
def test_nested_request_is_no_server_error(cluster, tmp_path, depths):
    (tmp_path / "tokens").write_text(f"operator alice {TOKEN}\n")
    [agent] = cluster.start(settings={"http.tokens": tmp_path / "tokens"})
    routes = json.loads(agent.http("/openapi.json")[1])["paths"]
    paths = [path for path, methods in routes.items() if "post" in methods and "{" not in path]
    assert "/v1/evict" in paths
    templates = ["@", '{"model": @}', '{"model": "m", "token_ids": @}', '{"tenant_id": "t", "undo": true, "extra": @}']
    for path in paths:
        for template in templates:
            for value in nested_values(depths):
                status, body = agent.http(path, body=template.replace("@", value).encode(), token=TOKEN)
                assert status < 500, (path, template, len(value), body)
    assert "Traceback" not in agent.log()


@pytest.mark.parametrize("depth", [900, 2_000])
def test_nested_stored_files_count_as_damaged(cluster, tmp_path, depth):
    state = tmp_path / "state"
    disk = tmp_path / "disk"
    settings = {"state_dir": state, "disk.path": disk, "disk.capacity": "16MiB", "disk.write_max_per_day": "1GiB"}
    [agent] = cluster.start(settings=settings, keeper=True)
    assert agent.terminate() == 0
    names = ["identity.json", "roster.json", "estimates.json", "keeper.json", "disk-writes.json"]
    for file in {*state.glob("*.json"), *(state / name for name in names), disk / "manifest.json"}:
        file.write_text('{"extra": ' + "[" * depth + "]" * depth + "}")
    (state / "retention.msgpack").write_bytes(b"\x81\xa5extra" + b"\x91" * depth + b"\x01")
    agent.launch()
    agent.ready()
    assert agent.terminate() == 0
    assert "Traceback" not in agent.log()
