"""Tests of the keys that the router's ``/v1/models`` accepts."""

import contextlib
import json

import pytest

from tests.cluster.agents import eventually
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


@pytest.mark.parametrize("has_key_file", [False, True])
def test_key_that_only_one_replica_accepts_lists_the_model(tmp_path, has_key_file):
    key_file = tmp_path / "key"
    key_file.write_text("old")
    settings = [f"router.api_key_file={key_file}"] if has_key_file else []
    with contextlib.ExitStack() as stack:
        engines = [stack.enter_context(Engine(str(number))) for number in range(6)]
        for engine in engines:
            engine.key = "old"
        router = stack.enter_context(RouterProcess([engine.address for engine in engines], *settings))
        engines[-1].key = "new"
        assert [listed(router, key) for key in ("new", "old", "wrong") * 4] == [["m"], ["m"], 401] * 4


def test_limit_on_key_checks_gives_no_false_rejection_and_spares_common_keys():
    slowed = "from p2pkv.scheduler.server import models; models.SEARCH_CHECKS_PER_S = 1e-6"
    program = ["-c", f"{slowed}; import runpy; runpy.run_module('p2pkv.cli', run_name='__main__')"]
    with Engine("a") as a, Engine("b") as b:
        for engine in a, b:
            engine.key = "right"
        with RouterProcess([a.address, b.address], program=program) as router:
            assert [listed(router, key) for key in ("right", "wrong", "wrong", "right")] == [["m"], 401, 503, ["m"]]


def test_errors_do_not_reveal_an_engines_address():
    with contextlib.ExitStack() as stack:
        with Engine("a") as engine:
            engine.key = "right"
            router = stack.enter_context(RouterProcess([engine.address]))
            assert listed(router, "right") == ["m"]
            engine.dead = True
        eventually(lambda: not router.ready)
        completions = [("/v1/completions", {"model": model, "prompt": "x"}) for model in ("m", "unknown")]
        for path, body in ("/v1/models", None), *completions:
            status, text, headers = ask(router.url + path, body, {"authorization": "Bearer wrong"})
            assert status in (502, 503)
            assert "127.0.0.1" not in f"{text} {headers}"
