"""The router survives deeply nested JSON in requests and in its engines' responses."""

import pytest

from tests.nesting import nested_values
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask, by

pytestmark = [pytest.mark.cluster]

REQUESTS = [
    ("/v1/completions", "@"),
    ("/v1/completions", '{"model": @, "prompt": "x"}'),
    ("/v1/completions", '{"model": "m", "prompt": @}'),
    ("/v1/completions", '{"model": "m", "prompt": "x", "priority": @, "cache_salt": @, "stream": @, "n": @}'),
    ("/v1/completions", '{"model": "m", "prompt": "x", "kv_transfer_params": {"lmcache.tag.a": @}}'),
    ("/v1/chat/completions", '{"model": "m", "messages": [{"role": "user", "content": @}], "tools": @}'),
    ("/v1/messages", '{"model": "m", "system": @, "messages": [{"content": [{"cache_control": @}]}]}'),
    ("/v1/responses", '{"model": "m", "input": @, "previous_response_id": @}'),
]


@pytest.fixture(scope="module")
def router():
    """Start a router for these tests alone, because it remembers that its engines cannot tokenize."""
    with Engine("a") as a, Engine("b") as b:
        for engine in a, b:
            engine.tokenizes = False
            engine.recorded = 200, "{}"
        with RouterProcess([a.address, b.address], "router.body_max=6MiB") as process:
            yield process


@pytest.mark.parametrize(("path", "template"), REQUESTS)
def test_nested_request_gets_the_engines_response(router, path, template):
    for value in nested_values():
        status, body, _ = ask(router.url + path, template.replace("@", value).encode())
        assert status < 500, (len(value), body)


@pytest.mark.parametrize("path", ["/v1/models", "/is_paused"])
def test_nested_probe_response_does_not_stop_routing(path, capfd):
    with Engine("a") as engine:
        engine.raw_responses[path] = b'{"extra": %b}' % nested_values()[-1].encode()
        with RouterProcess([engine.address]) as router:
            assert by(ask(f"{router.url}/v1/completions", {"model": "m", "prompt": "x"})) == "a"
    log = capfd.readouterr().err
    assert "Traceback" not in log
    assert path != "/v1/models" or "does not list its models" in log
