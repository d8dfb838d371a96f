"""The checks, comparisons and flags of ``p2pkv bench hit``, ``ttft`` and ``busy``."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

from p2pkv.bench.fleet import client
from p2pkv.cli.app import command
from p2pkv.errors import Unavailable
from p2pkv.launch.child import ProcessFailed
from p2pkv_benchmarks.single import plans, results, run
from p2pkv_benchmarks.single.deployment import Deployment, loaded_tokens
from p2pkv_benchmarks.single.plans import SCALED_MBIT_S, Source, State
from p2pkv_benchmarks.single.results import Case, Sample
from tests.benchmarks.hit_reports import HIT, hit_report, measurements


def verdicts(report):
    return {each.id: (each.value, each.ok) for each in report.claims}


def test_hit_targets_compare_with_vllm():
    assert verdicts(hit_report()) == {
        "hit.p2pkv.decode.wall": (0, True),
        "hit.p2pkv.decode.cpu": (3, False),
        "hit.p2pkv.4096.miss": (2, False),
        "hit.other_source": (0, True),
        "hit.cpu_busy": (0.5, True),
    }


def test_ttft_rows_compare_with_a_miss():
    report = results.report(plans.ttft((), (), quick=True), measurements(), quick=True)
    assert sorted(row.over_miss for row in report.rows if getattr(row, "tokens", 0) and row.system == "p2pkv") == [
        0.084,
        0.11,
        1.02,
    ]
    assert list(verdicts(report)) == ["ttft.cpu_busy"]


def test_partial_hit_from_a_dead_holder_fails_the_check():
    measured = measurements()
    measured.requests[Case("p2pkv", 4096, Source.PEER_HOST, State.HOLDER_DEAD, SCALED_MBIT_S)] = [Sample(0.11, 0.9)]
    found = verdicts(results.report(plans.busy("auto", quick=True), measured, quick=True))
    assert found["busy.other_source"] == (1, False)


@pytest.mark.parametrize(
    ("system", "counted", "expected"),
    [
        (plans.P2PKV, {"p2pkv_disk_read_blocks_total": 1}, {Source.SSD: 64, Source.HOST: 192}),
        (plans.P2PKV, {'p2pkv_peer_blocks_total{tier="hbm"}': 4}, {Source.PEER_GPU: 256}),
        (plans.MOONCAKE, {"holder_bytes": 500}, {Source.HOST: 256}),
        (plans.MOONCAKE, {"holder_bytes": 90_000}, {Source.PEER_HOST: 256}),
    ],
)
def test_counters_attribute_tokens_to_sources(system, counted, expected):
    external = {'vllm:prompt_tokens_by_source_total{source="external_kv_transfer"}': 256}
    assert loaded_tokens(system, counted | external) == expected


def test_wrong_output_ends_the_run(monkeypatch):
    monkeypatch.setattr(client, "complete", AsyncMock(return_value=client.Response(0.1, output="aaaa")))
    with pytest.raises(ProcessFailed, match="output is wrong"):
        asyncio.run(Deployment(plans.P2PKV, Mock(), Mock(), [0]).ask(0, b"\1\2"))


def test_others_are_measured_without_mooncake(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(run.engines, "find_python", Mock())
    monkeypatch.setattr(run.netns, "unavailable_reason", Mock(return_value=""))
    monkeypatch.setattr(run.caches, "environment_for", Mock(side_effect=Unavailable("cannot load mooncake")))
    monkeypatch.setattr(run, "_Run", started := Mock())
    run.measure(HIT, tmp_path)
    assert {each.name for each in started.call_args.args[0].systems} == {"vllm", "offload", "p2pkv"}
    assert "without Mooncake" in capsys.readouterr().err


@pytest.mark.parametrize(
    "line", ["hit --tokens 4100 --connector tier", "ttft --tokens 4096 --mbit 30", "busy --transport tcp"]
)
@pytest.mark.parametrize(("cpu_busy", "exit_code"), [(0.7, 0), (0.8, 1)])
def test_commands_report_busy_cpus(monkeypatch, line, cpu_busy, exit_code):
    monkeypatch.setattr(run, "measure", measure := Mock(return_value=measurements(cpu_busy)))
    result = CliRunner().invoke(command(), ["bench", *line.split()])
    assert measure.call_args.args[0].lengths == [4096]
    assert result.exit_code == result.output.count("this run is invalid") == exit_code
