"""Systems that run another installed version of p2pkv."""

import subprocess
import sys

import pytest

from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.fleet import systems
from p2pkv_benchmarks.harness.baseline import find_baseline

FILES = {
    "p2pkv-1.5.0.dist-info/METADATA": "Name: p2pkv\nVersion: 1.5.0\n",
    "p2pkv/__init__.py": "",
    "p2pkv/bench/__init__.py": "raise SystemExit('the old benchmark was imported')",
    "p2pkv/bench/paced/scaled_cli.py": "CONSTANTS: Final = {'agent': {'p2pkv.fetch.schedule': ['UNSURE_BYTES']}}",
    "p2pkv/fetch/__init__.py": "",
    "p2pkv/fetch/schedule.py": "UNSURE_BYTES: int = 800",
    "p2pkv/fetch/window.py": "from p2pkv.fetch.schedule import UNSURE_BYTES",
    "p2pkv/cli.py": "from p2pkv.fetch.window import UNSURE_BYTES; print(UNSURE_BYTES); import p2pkv.errors",
}


@pytest.fixture
def baseline(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return find_baseline(tmp_path)


def test_a_process_runs_the_baseline_to_scale_and_takes_only_the_benchmark_from_this_version(baseline):
    command = [sys.executable, "-m", "p2pkv_benchmarks.paced.scaled_cli", str(128 << 10), "agent"]
    with baseline.environment({}) as variables:
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
    assert done.stdout == "400\n"
    assert "the baseline has no module p2pkv.errors" in done.stderr


@pytest.mark.parametrize("name", ["p2pkv", "p2pkv@1.0", "p2pkv@", "offload@1.5.0"])
def test_a_system_must_name_the_baselines_version(baseline, name):
    systems.require_baseline([systems.parse("p2pkv-router@1.5.0")], baseline)
    with pytest.raises(InvalidArgument):
        systems.require_baseline([systems.parse(name)], baseline)


def test_a_version_needs_an_installation(tmp_path):
    with pytest.raises(InvalidArgument, match="requires --baseline"):
        systems.require_baseline([systems.parse("p2pkv@1.5.0")], None)
    with pytest.raises(InvalidArgument, match="one installed"):
        find_baseline(tmp_path)


def test_a_baseline_before_1_5_is_refused(baseline):
    (baseline.directory / "p2pkv-1.5.0.dist-info/METADATA").write_text("Name: p2pkv\nVersion: 1.4.0\n")
    with pytest.raises(InvalidArgument, match=r"1\.5 or later"):
        find_baseline(baseline.directory)
