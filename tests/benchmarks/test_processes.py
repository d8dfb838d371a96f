"""Tests for the benchmarks' child processes and the command's exit codes."""

from __future__ import annotations

import itertools
import json
import os

import pytest
from click.testing import CliRunner

from p2pkv.bench.report import Report, at_most, make_report
from p2pkv.cli.app import command
from p2pkv.launch.child import ProcessFailed
from p2pkv_benchmarks import fetch
from p2pkv_benchmarks.harness.child import start_module
from p2pkv_benchmarks.harness.hosts import Hosts
from p2pkv_benchmarks.harness.raw_tcp import STREAMS, Placement, RawTcp, Setup


def test_raw_tcp_fills_the_callers_buffers_with_every_setup() -> None:
    cpus = os.sched_getaffinity(0)
    with RawTcp(1 << 18, Hosts()) as tcp:
        for tcp.setup in itertools.starmap(Setup, itertools.product(STREAMS, Placement, (False, True))):
            buffers = [memoryview(bytearray(size)) for size in (70_001, 5, 1 << 16)]
            assert tcp.read(buffers) > 0
            assert all(buffer == b"\x5a" * len(buffer) for buffer in buffers), tcp.setup
            assert os.sched_getaffinity(0) == cpus


def test_raw_tcp_keeps_the_fastest_setup(monkeypatch: pytest.MonkeyPatch) -> None:
    fastest = Setup(2, Placement.TOGETHER, zero_copy=False)
    with RawTcp(1, Hosts()) as tcp:
        monkeypatch.setattr(tcp, "read", lambda _: 1.0 if tcp.setup == fastest else 2.0)
        tcp.tune([memoryview(bytearray(8 << 20))])
    assert tcp.setup == fastest


def test_exited_child_raises_instead_of_hanging() -> None:
    with start_module("harness.raw_tcp", "not a number") as child, pytest.raises(ProcessFailed, match="exited"):
        child.line()


@pytest.mark.parametrize(("value", "check", "code"), [(1.0, True, 0), (3.0, True, 1), (3.0, False, 0)])
def test_check_flag_sets_the_exit_code_for_a_missed_target(
    monkeypatch: pytest.MonkeyPatch, value: float, check: bool, code: int
) -> None:
    def run(**_: object) -> Report:
        return make_report("fetch", [], [at_most("a", value, 2.0, "x", "")])

    monkeypatch.setattr(fetch, "run", run)
    flags = ["--check"] if check else []
    result = CliRunner().invoke(command(), ["bench", "fetch", "--json", *flags])
    assert result.exit_code == code
    assert json.loads(result.stdout)["claims"][0]["ok"] is (value <= 2.0)
