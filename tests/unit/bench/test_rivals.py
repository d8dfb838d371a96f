"""Others' systems beside ours: what is asked of whoever is to be measured, and that bytes are looked at."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from p2pkv.bench import fetch, rivals
from p2pkv.bench.hosts import Hosts
from p2pkv.bench.report import Report, make_report
from p2pkv.bench.rival_child import Ring, Shape, block, first_line, seconds_of
from p2pkv.bench.rival_pair import Pair
from p2pkv.cli.app import command
from p2pkv.errors import IntegrityError, InvalidArgument, Unavailable

SHAPE = Shape(block_bytes=1 << 10, ring_blocks=3, batch=2)


def test_a_rival_that_nobody_knows_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="unknown rival"):
        rivals.choose(["nobody"], ["tcp"])


@pytest.mark.parametrize("name", rivals.RIVALS)
def test_a_rival_without_its_wheel_says_how_to_get_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda package: None)
    monkeypatch.delenv("P2PKV_VLLM_PYTHON", raising=False)
    with pytest.raises(Unavailable, match="not installed") as caught:
        rivals.choose([name], ["tcp", "nixl"])
    assert caught.value.context == {"rival": name}
    assert "rivals`" in caught.value.hint


def test_a_rival_beside_a_transport_that_is_not_measured_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda package: object())
    with pytest.raises(InvalidArgument, match="transport is not measured") as caught:
        rivals.choose(["kvcr"], ["tcp"])
    assert "--transport nixl" in caught.value.hint


def test_a_rival_that_cannot_run_here_says_why() -> None:
    child = SimpleNamespace(line=lambda timeout_s: "cannot ImportError: libibverbs.so.1: no such file")
    with pytest.raises(Unavailable, match="cannot run here") as caught:
        first_line("mooncake", child, rivals.RIVALS["mooncake"].needs)
    assert "apt-get install libibverbs1" in caught.value.hint
    assert caught.value.context["why"] == "ImportError: libibverbs.so.1: no such file"


def test_a_wheel_that_cannot_be_loaded_is_an_answer_and_not_a_traceback() -> None:
    program = "from p2pkv.bench.rival_child import load; load('p2pkv.no_such')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "cannot ModuleNotFoundError: No module named 'p2pkv.no_such'\n"


def test_answers_are_seconds_or_a_failure_and_wrong_bytes_end_the_run() -> None:
    assert seconds_of("kvcr", "ok 0.25") == 0.25
    assert seconds_of("kvcr", "failed") is None
    with pytest.raises(IntegrityError, match="not the block's"):
        seconds_of("kvcr", "wrong")


def _ring(memory: bytearray, asked: list[list[int]]) -> Ring:
    def read(numbers: Sequence[int]) -> bool:
        asked.append(list(numbers))
        for place, number in enumerate(numbers):
            memory[place << 10 : (place + 1) << 10] = block(1 << 10, number)
        return True

    return Ring(SHAPE, memoryview(memory), read)


def test_a_reader_goes_round_the_ring_and_looks_at_every_block() -> None:
    asked: list[list[int]] = []
    memory = bytearray(2 << 10)
    ring = _ring(memory, asked)
    assert [ring.get(blocks).partition(" ")[0] for blocks in (1, 2, 2)] == ["ok"] * 3
    assert asked == [[0], [1, 2], [0, 1]]


def test_bytes_of_the_block_before_are_wrong() -> None:
    memory = bytearray(2 << 10)
    memory[: 1 << 10] = block(1 << 10, 0)
    ring = Ring(SHAPE, memoryview(memory), lambda numbers: True)  # it says that all came, and nothing did
    assert ring.get(1).startswith("ok ")
    assert ring.get(1) == "wrong"


def test_blocks_that_did_not_come_are_no_sample() -> None:
    assert Ring(SHAPE, memoryview(bytearray(2 << 10)), lambda numbers: False).get(2) == "failed"


def test_the_command_takes_a_list_of_rivals(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[object] = []

    def run(**arguments: object) -> Report:
        asked.append((arguments["transports"], arguments["rival"]))
        return make_report("fetch", [], [])

    monkeypatch.setattr(fetch, "run", run)
    arguments = ["bench", "fetch", "--transport", "tcp,nixl", "--rival", "mooncake, kvcr", "--json"]
    assert CliRunner().invoke(command(), arguments).exit_code == 0
    assert asked == [(["tcp", "nixl"], ["mooncake", "kvcr"])]


@pytest.fixture(params=rivals.RIVALS)
def here(request: pytest.FixtureRequest) -> Iterator[str]:
    """A rival that can run here."""
    try:
        rivals.choose([request.param], ["tcp", "nixl"])
    except Unavailable as error:
        pytest.skip(str(error))
    yield request.param


def test_a_rival_that_is_there_delivers_the_rings_blocks_and_is_gone_afterwards(here: str) -> None:
    with Pair(rivals.RIVALS[here], Shape(block_bytes=1 << 16, ring_blocks=6, batch=3), Hosts()) as rival:
        taken = [rival.read(blocks) for blocks in (1, 3, 1, 2)]
        pids = [child.pid for child in rival.children]
    assert all(seconds is not None and seconds > 0 for seconds in taken)
    assert not [pid for pid in pids if Path(f"/proc/{pid}").exists()]
