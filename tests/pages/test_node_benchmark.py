"""`p2pkv bench node` measures the paths that it names, on devices that keep their limits."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv_benchmarks.harness import goals
from p2pkv_benchmarks.node import run
from p2pkv_benchmarks.node.cases import CASES, FULL_SIZE, POD, SOURCES, Measured
from p2pkv_benchmarks.node.simulated import preload
from p2pkv_benchmarks.node.simulated.hardware import Channel

IN_EVERY_RUN = ("registration", "peer-disk", "s3")
"""Together, these use every simulated device."""
UNTIMED_TARGETS = ("node.registration", "node.failed", "node.from_source", "node.of_limit")
PEER = next(case for case in CASES if case.source == "peer")
HYBRID = {case.name: case for case in CASES if case.is_hybrid}
CONCURRENT_READS = """
import os, sys, time
from concurrent.futures import ThreadPoolExecutor
from p2pkv_benchmarks.node.simulated import preload

preload.simulate_drives("drive", 1e6, 1e6)
descriptors = [os.open(sys.argv[1], os.O_CREAT) for _ in range(4)]
preload.slow_down(5)
real_began = time.clock_gettime(time.CLOCK_BOOTTIME)
began = time.monotonic()
list(ThreadPoolExecutor(4).map(lambda fd: os.pread(fd, 10_000, 0), descriptors))
print(time.monotonic() - began, time.clock_gettime(time.CLOCK_BOOTTIME) - real_began)
"""


@pytest.mark.cluster
@pytest.mark.parametrize(
    "source", [pytest.param(source, marks=() if source in IN_EVERY_RUN else pytest.mark.long) for source in SOURCES]
)
def test_a_row_takes_its_path_within_the_limit(source, tmp_path):
    options = ["--quick", "--json", "--source", source, "--path", tmp_path]
    report = json.loads(subprocess.check_output([sys.executable, "-m", "p2pkv.cli", "bench", "node", *options]))
    assert {row["case"].partition(".")[0] for row in report["rows"]} == {source}
    for row in report["rows"]:
        assert row["median_ms"] >= row["device_ms"] if "model" in row else 0 < row["value"] <= row["simulated_limit"]
    assert [claim for claim in report["claims"] if claim["id"].startswith(UNTIMED_TARGETS) and not claim["ok"]] == []
    assert list(tmp_path.iterdir()) == []


def test_concurrent_transfers_share_a_link_and_idle_time_earns_no_credit():
    link = Channel(100)
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(link.enqueue, [100] * 4, [10] * 4)) == [11, 12, 13, 14]
    assert link.enqueue(100, now=50) == 51


def test_concurrent_reads_share_a_drive_in_slow_motion(tmp_path, monkeypatch):
    for name, value in preload.environment(preload.build(tmp_path), tmp_path).items():
        monkeypatch.setenv(name, value)
    output = subprocess.check_output([sys.executable, "-c", CONCURRENT_READS, tmp_path / "drive"])
    simulated_s, real_s = map(float, output.split())
    assert simulated_s >= 0.04
    assert real_s >= 4.99 * simulated_s


@pytest.mark.parametrize(
    ("measured", "missed"),
    [
        (Measured(gb_s=[30, 42, 47], from_source=1), set()),
        (Measured(gb_s=[36, 36, 47], from_source=1), {"node.peer.tp1"}),
        (Measured(gb_s=[0, 42, 42], from_source=1), {"node.failed_loads"}),
        (Measured(gb_s=[42, 42, 49], from_source=1), {"node.of_limit"}),
        (Measured(gb_s=[42], from_source=0.5), {"node.from_source"}),
        (Measured(), {"node.peer.tp1", "node.failed_cases"}),
    ],
)
def test_a_slow_or_invalid_result_misses_a_target(measured, missed):
    assert {claim.id for claim in run.report({PEER: run.Runs(measured)}).claims if not claim.ok} == missed


def test_a_hybrid_hit_has_all_attention_blocks_and_one_checkpoint():
    window = HYBRID["window.memory"].prompt(FULL_SIZE)
    assert window.blocks == 782 + 2 + 2 + 2 + 16
    assert window.rank_bytes == window.arena_bytes
    assert HYBRID["state.memory"].prompt(FULL_SIZE).blocks == 184 + 3


@pytest.mark.parametrize(
    ("name", "added_ms", "missed"),
    [
        ("window.peer", 49, set()),
        ("window.peer", 51, {"node.hybrid.hit"}),
        ("state.peer", 60, set()),
        ("state.peer", 80, {"node.hybrid.hit"}),
        ("window.prefill", 240, set()),
        ("window.prefill", 260, {"node.hybrid.save"}),
    ],
)
def test_a_hybrid_row_may_add_a_fixed_time_or_a_share_to_its_device(name, added_ms, missed):
    case = HYBRID[name]
    if name == "state.peer":
        case = case._replace(hardware=POD)  # on this link, the share exceeds the fixed time
    size_bytes = case.replicas * case.prompt(FULL_SIZE).arena_bytes
    seconds = size_bytes / case.bottleneck()[1] + added_ms / 1000
    runs = run.Runs(real_time=Measured(gb_s=[size_bytes / seconds / 1e9], from_source=1))
    assert {claim.id for claim in run.report({case: runs}).claims if not claim.ok} == missed


def test_a_failed_baseline_is_a_failed_case():
    good = Measured(gb_s=[45], from_source=1)
    report = run.report({PEER: run.Runs(good, good, {"1.4.0": Measured()})})
    assert {claim.id for claim in report.claims if not claim.ok} == {"node.failed_cases"}


def test_registration_and_every_goal_can_miss_a_target():
    poor = Measured(gb_s=[0.1], from_source=1, percent=6, handles=run.DRIVER_HANDLES)
    report = run.report({case: run.Runs(None if case.is_hybrid else poor, poor) for case in CASES})
    missed = {claim.id for claim in report.claims if not claim.ok}
    assert missed == {"node.registration.share", "node.registration.handles", *goals.NODE, *goals.NODE_HYBRID}


def test_released_sources_stay_and_an_unknown_one_is_named():
    assert {"memory", "peer", "pages", "disk", "prefill", "prefill-to-disk"} <= set(SOURCES)
    with pytest.raises(InvalidArgument, match="unknown source 'ssd'"):
        run.run(["ssd"])


def test_a_missing_compiler_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(Unavailable, match="no C compiler"):
        run.run(["memory"])


def test_a_missing_client_library_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(Unavailable, match=r"need obstore.*pip install"):
        run.run()


def test_equal_ranks_each_save_a_share_and_together_every_byte_once():
    model = HYBRID["state.prefill"].model
    saved_by_rank = [model.saved_parts(rank, pages=1) for rank in range(model.ranks)]
    for at, group in enumerate(model.groups):
        shares = [sum(part.length for part in saved[at]) for saved in saved_by_rank]
        assert shares == [group.block_bytes // model.ranks] * model.ranks
        parts = sorted((part.offset, part.offset + part.length) for saved in saved_by_rank for part in saved[at])
        assert [start for start, _ in parts] == [0, *(end for _, end in parts[:-1])]
