"""A front end that drains by itself passes its stop signal on to the engine core."""

import asyncio
import signal
import warnings
from types import SimpleNamespace

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.engine.async_llm import AsyncLLM
    from vllm.v1.engine.core import EngineCore

    from p2pkv.connectors.vllm.common import early_hooks, stop_signal
    from tests.vllm.engine import make_config, make_model
    from tests.vllm.paged_engine import connector

pytestmark = pytest.mark.filterwarnings("ignore")
PATIENCE_S = 30


class FrontEnd:
    """Stands in for an ``AsyncLLM``, whose calls to the engine core it records."""

    def __init__(self):
        self.calls = asyncio.Queue()
        self.engine_core = SimpleNamespace(_finalizer=SimpleNamespace(alive=True), call_utility_async=self.calls.put)


@pytest.fixture(autouse=True)
def _unpatched_vllm(monkeypatch, tmp_path):
    async def add_request(engine, name):
        return name

    monkeypatch.setattr(AsyncLLM, "add_request", add_request)
    monkeypatch.delattr(EngineCore, stop_signal.BEGIN_STOP, raising=False)
    monkeypatch.setattr(stop_signal, "DELAY_S", 0.0)
    stop_signal.prepare_front_end.cache_clear()
    early_hooks.install()
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_reaches_both_the_front_end_s_handler_and_the_engine_core(tmp_path, number):
    make_config(make_model(tmp_path), kv_transfer_config=connector("unused.sock"))

    async def serve():
        front_end = FrontEnd()
        handled = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(number, handled.set)
        assert await AsyncLLM.add_request(front_end, "request") == "request"
        signal.raise_signal(number)
        async with asyncio.timeout(PATIENCE_S):
            await handled.wait()
            return await front_end.calls.get()

    method = asyncio.run(serve())
    getattr(EngineCore, method)(None)  # also if the connector has failed a startup check


def test_engine_core_that_is_already_stopping_is_not_called():
    front_end = FrontEnd()
    front_end.engine_core._finalizer.alive = False
    asyncio.run(stop_signal._begin_stop(lambda: front_end))
    assert front_end.calls.empty()


def test_engine_without_the_connector_is_left_alone(tmp_path):
    add_request = AsyncLLM.add_request
    make_config(make_model(tmp_path))
    assert AsyncLLM.add_request is add_request
    assert not hasattr(EngineCore, stop_signal.BEGIN_STOP)
