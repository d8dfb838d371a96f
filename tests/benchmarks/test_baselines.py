"""Tests for the baselines: selection, the line protocol and verification of the data they return."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from p2pkv.bench.report import Report, make_report
from p2pkv.cli.app import command
from p2pkv.errors import IntegrityError, InvalidArgument, Unavailable
from p2pkv_benchmarks import fetch
from p2pkv_benchmarks.baselines import registry
from p2pkv_benchmarks.baselines.child import BaselineWorkload, RingReader, block, first_line, parse_reply
from p2pkv_benchmarks.baselines.pair import BaselinePair
from p2pkv_benchmarks.harness.hosts import Hosts

SHAPE = BaselineWorkload(block_bytes=1 << 10, ring_blocks=3, batch=2)


def test_unknown_baseline_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="unknown baseline"):
        registry.choose(["nobody"], ["tcp"])


@pytest.mark.parametrize("name", registry.BASELINES)
def test_missing_baseline_has_an_install_hint(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda package: None)
    monkeypatch.delenv("P2PKV_VLLM_PYTHON", raising=False)
    with pytest.raises(Unavailable, match="not installed") as caught:
        registry.choose([name], ["tcp", "nixl"])
    assert caught.value.context == {"rival": name}
    assert "rivals`" in caught.value.hint


def test_baseline_needs_its_transport(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda package: object())
    with pytest.raises(InvalidArgument, match="transport was not selected") as caught:
        registry.choose(["kvcr"], ["tcp"])
    assert "--transport nixl" in caught.value.hint


def test_baseline_that_cannot_run_reports_why() -> None:
    child = SimpleNamespace(line=lambda timeout_s: "cannot ImportError: libibverbs.so.1: no such file")
    with pytest.raises(Unavailable, match="cannot run on this host") as caught:
        first_line("mooncake", child, registry.BASELINES["mooncake"].hint)
    assert "apt-get install libibverbs1" in caught.value.hint
    assert caught.value.context["why"] == "ImportError: libibverbs.so.1: no such file"


def test_import_failure_is_reported_without_a_traceback() -> None:
    program = "from p2pkv_benchmarks.baselines.child import load; load('p2pkv.no_such')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "cannot ModuleNotFoundError: No module named 'p2pkv.no_such'\n"


def test_reply_parsing() -> None:
    assert parse_reply("kvcr", "ok 0.25") == 0.25
    assert parse_reply("kvcr", "failed") is None
    with pytest.raises(IntegrityError, match="corrupt data"):
        parse_reply("kvcr", "wrong")


def _ring(memory: bytearray, asked: list[list[int]]) -> RingReader:
    def read(numbers: Sequence[int]) -> bool:
        asked.append(list(numbers))
        for place, number in enumerate(numbers):
            memory[place << 10 : (place + 1) << 10] = block(1 << 10, number)
        return True

    return RingReader(SHAPE, memoryview(memory), read)


def test_reader_cycles_through_blocks_and_verifies_each() -> None:
    asked: list[list[int]] = []
    memory = bytearray(2 << 10)
    ring = _ring(memory, asked)
    assert [ring.get(blocks).partition(" ")[0] for blocks in (1, 2, 2)] == ["ok"] * 3
    assert asked == [[0], [1, 2], [0, 1]]


def test_stale_buffer_contents_are_detected() -> None:
    memory = bytearray(2 << 10)
    memory[: 1 << 10] = block(1 << 10, 0)
    ring = RingReader(SHAPE, memoryview(memory), lambda numbers: True)  # reports success without writing anything
    assert ring.get(1).startswith("ok ")
    assert ring.get(1) == "wrong"


def test_failed_get_is_not_a_sample() -> None:
    assert RingReader(SHAPE, memoryview(bytearray(2 << 10)), lambda numbers: False).get(2) == "failed"


def test_cli_accepts_a_list_of_baselines(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[object] = []

    def run(**arguments: object) -> Report:
        asked.append((arguments["transports"], arguments["rival"]))
        return make_report("fetch", [], [])

    monkeypatch.setattr(fetch, "run", run)
    arguments = ["bench", "fetch", "--transport", "tcp,nixl", "--rival", "mooncake, kvcr", "--json"]
    assert CliRunner().invoke(command(), arguments).exit_code == 0
    assert asked == [(["tcp", "nixl"], ["mooncake", "kvcr"])]


@pytest.fixture(params=registry.BASELINES)
def here(request: pytest.FixtureRequest) -> Iterator[str]:
    """Return the name of a baseline that can run on this host."""
    try:
        registry.choose([request.param], ["tcp", "nixl"])
    except Unavailable as error:
        pytest.skip(str(error))
    yield request.param


def test_installed_baseline_delivers_blocks_and_exits(here: str) -> None:
    with BaselinePair(
        registry.BASELINES[here], BaselineWorkload(block_bytes=1 << 16, ring_blocks=6, batch=3), Hosts()
    ) as baseline:
        taken = [baseline.read(blocks) for blocks in (1, 3, 1, 2)]
        pids = [child.pid for child in baseline.children]
    assert all(seconds is not None and seconds > 0 for seconds in taken)
    assert not [pid for pid in pids if Path(f"/proc/{pid}").exists()]
