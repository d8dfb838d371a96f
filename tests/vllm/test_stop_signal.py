"""A front end that drains by itself passes its stop signal on to the engine core."""

import asyncio
import faulthandler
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

    def __init__(self, engine_manager=None):
        self.calls = asyncio.Queue()
        self.engine_core = SimpleNamespace(
            _finalizer=SimpleNamespace(alive=True),
            resources=SimpleNamespace(engine_manager=engine_manager),
            call_utility_async=self.calls.put,
        )


def handle_stop_signals():
    """Handle both signals as a server does, and return the event that they set."""
    handled = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, handled.set)
    return handled


@pytest.fixture(autouse=True)
def _unpatched_vllm(monkeypatch, tmp_path):
    async def add_request(engine, name):
        return name

    def shutdown(engine):
        engine.engine_core._finalizer.alive = False

    monkeypatch.setattr(AsyncLLM, "add_request", add_request)
    monkeypatch.setattr(AsyncLLM, "shutdown", shutdown)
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
        handled = handle_stop_signals()
        assert await AsyncLLM.add_request(front_end, "request") == "request"
        signal.raise_signal(number)
        async with asyncio.timeout(PATIENCE_S):
            await handled.wait()
            return await front_end.calls.get()

    method = asyncio.run(serve())
    getattr(EngineCore, method)(None)  # also if the connector has failed a startup check


@pytest.mark.parametrize(
    ("is_signaled", "engine_manager", "calls"), [(True, None, 1), (True, "stops the cores", 0), (False, None, 0)]
)
def test_one_of_several_servers_passes_the_signal_on_before_it_disconnects(
    monkeypatch, is_signaled, engine_manager, calls
):
    monkeypatch.setattr(stop_signal, "DELAY_S", PATIENCE_S)
    monkeypatch.setattr(stop_signal, "CALL_S", PATIENCE_S)
    stop_signal.prepare_front_end()

    async def serve():
        front_end = FrontEnd(engine_manager)
        handle_stop_signals()
        await AsyncLLM.add_request(front_end, "request")
        if is_signaled:
            signal.raise_signal(signal.SIGTERM)
        await asyncio.to_thread(AsyncLLM.shutdown, front_end)  # as in vLLM's HTTP server
        assert not front_end.engine_core._finalizer.alive
        return front_end.calls.qsize()

    assert asyncio.run(serve()) == calls


def test_ctrl_c_in_a_script_is_no_stop():
    stop_signal.prepare_front_end()
    signal.signal(signal.SIGTERM, lambda number, frame: None)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    asyncio.run(AsyncLLM.add_request(FrontEnd(), "request"))
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_native_library_keeps_its_handler(tmp_path):
    stop_signal.prepare_front_end()

    async def serve(log):
        front_end = FrontEnd()
        handle_stop_signals()
        faulthandler.register(signal.SIGTERM, log, chain=True)
        try:
            await AsyncLLM.add_request(front_end, "request")
            signal.raise_signal(signal.SIGTERM)
        finally:
            faulthandler.unregister(signal.SIGTERM)
        await asyncio.wait_for(front_end.calls.get(), PATIENCE_S)

    with (tmp_path / "stacks").open("w") as log:
        asyncio.run(serve(log))
    assert "most recent call first" in (tmp_path / "stacks").read_text()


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
