"""SGLang's linker copies between SGLang's own pools on a real GPU and a real agent. ``-s`` shows the rates."""

import contextlib
import importlib
import logging
from unittest.mock import Mock

import pytest

from p2pkv import _native
from tests.cluster.agents import eventually

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.filterwarnings("ignore")  # SGLang uses deprecated parts of its dependencies

# The model, the tokens of a page, and the tokens of a prompt, whose KV has 190 to 280 MiB.
CASES = [("mha", 64, 2048), ("mha", 1, 2048), ("mla", 64, 4096), ("mla", 1, 4096), ("dsa", 64, 4096)]
CASES += [("recurrent", 64, 24576)]


@pytest.fixture(scope="module")
def rank_class():
    """Import SGLang only if a test runs, because that takes seconds and sets environment variables."""
    if not torch.cuda.is_available():
        pytest.skip("NO GPU")
    pytest.importorskip("sglang", minversion="1.0")
    pytest.importorskip("sglang.srt.mem_cache.memory_pool")  # this needs SGLang's kernels
    return importlib.import_module("tests.gpu.sglang_rank").Rank


@pytest.fixture
def start(rank_class, cluster):
    """Start ranks that share an agent."""
    (agent,) = cluster.start(capacity="1GiB", settings={"store.prefault": None})  # the default, for realistic rates
    with contextlib.ExitStack() as exits:
        yield lambda *case: rank_class(exits, agent.socket, *case)


@pytest.fixture(autouse=True)
def no_pytorch_staging(monkeypatch):
    """Fail the copies that gather or scatter pages with PyTorch."""
    for name in ("index_select", "index_copy_"):
        monkeypatch.setattr(torch.Tensor, name, Mock(side_effect=AssertionError("PyTorch staged the pages")))


@pytest.fixture
def report(record_property, request):
    def record(name, kv, seconds):
        size_bytes = sum(each.nbytes for each in kv)
        rate = round(size_bytes / seconds / 1e9, 1)
        record_property(f"{name}_gb_per_s", rate)
        print(f"\n{request.node.name}: {name} of {size_bytes >> 20} MiB at {rate} GB/s")

    return record


def warnings_of(caplog):
    messages = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [message for message in messages if "p2pkv" in message]


@pytest.mark.parametrize(("model", "page_tokens", "prompt_tokens"), CASES)
def test_copies_wait_for_the_forward_pass_and_each_layer_is_there_when_it_is_announced(
    start, report, monkeypatch, caplog, model, page_tokens, prompt_tokens
):
    host_copies = Mock(wraps=_native.copy_runs)
    monkeypatch.setattr(_native, "copy_runs", host_copies)
    writer = start(model, page_tokens, prompt_tokens)
    reader = start(model, page_tokens, prompt_tokens)
    first_kv, _ = writer.offload(0)  # this one also registers the buffers of offloads
    host_copies.reset_mock()
    second_kv, seconds = writer.offload(1)
    report("offload", second_kv, seconds)
    assert not host_copies.called, "the CPU copied a part of an offload"

    def loads_without_the_cpu():
        host_copies.reset_mock()
        reader.load(0, first_kv)
        return not host_copies.called

    writer.load(0, first_kv)
    eventually(loads_without_the_cpu, 10, why="the arena is registered, so that only the GPU copies")
    report("load", second_kv, reader.load(1, second_kv))
    assert not warnings_of(caplog)


@pytest.mark.parametrize("page_tokens", [64, 1])
def test_pages_are_copied_if_the_arena_is_not_registered(start, report, monkeypatch, caplog, page_tokens):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device=None: (1 << 28, 1 << 37))  # too full to register
    rank = start("mha", page_tokens, 2048)
    first_kv, _ = rank.offload(0)
    second_kv, seconds = rank.offload(1)
    report("offload", second_kv, seconds)
    rank.load(0, first_kv)
    report("load", second_kv, rank.load(1, second_kv))
    assert warnings_of(caplog)
    assert all("nearly out of memory" in message for message in warnings_of(caplog))
