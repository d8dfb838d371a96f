"""Tests of the keys that the router's ``/v1/models`` accepts."""

import json

import pytest

from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask


def listed(router, key):
    status, body, _ = ask(f"{router.url}/v1/models", None, {"authorization": f"Bearer {key}"} if key else {})
    return [model["id"] for model in json.loads(body)["data"]] if status == 200 else status


@pytest.mark.parametrize("has_key_file", [False, True])
def test_client_sees_only_the_models_whose_engines_accept_its_key(tmp_path, has_key_file):
    key_file = tmp_path / "key"
    key_file.write_text("right")
    settings = [f"router.api_key_file={key_file}"] if has_key_file else []
    with Engine("a") as a, Engine("b") as b:
        for engine in a, b:
            vars(engine).update(key="right", models=[engine.name], paused=True)
        with RouterProcess([a.address, b.address], *settings) as router:
            assert [listed(router, key) for key in ("right", "wrong", "")] == [["a", "b"], 401, 401]
            b.key = "rotated"
            assert [listed(router, key) for key in ("right", "rotated")] == [["a"], ["b"]]
            a.dead = True
            b.dead = True
            assert listed(router, "wrong") in (502, 503)
