"""The files of ``make dist``, installed outside the checkout. ``TEST_DIST=dist`` tests an existing build."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

import p2pkv
from scripts import pythons
from scripts.check_wheel import find_problems, required_glibc
from scripts.pythons import ROOT
from tests.cluster.agents import AgentProcess, Cluster
from tests.unit.bench import scripted_engine

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]

ENGINE = Path(__file__).with_name("engine.py")
LOAD_PLUGIN = """
from importlib.metadata import entry_points
[plugin] = entry_points(group="vllm.general_plugins")
print(plugin.load().__module__)
"""


def run(*command: str | Path, code: int = 0, **variables: str) -> str:
    """Run a command outside the checkout, and return its output."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "P2PKV_"))}
    environment = inherited | {"PATH": os.defpath} | variables
    done = subprocess.run(command, cwd="/", env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def interpreter(version: str) -> Path:
    """Return a Python. Prefer conda-forge's, which lacks the most system calls."""
    python = pythons.from_conda_forge(version) or pythons.installed(version)
    if python is None:
        complain = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        complain(f"neither micromamba nor python{version} is installed")
    return python


def build(abi: str, out: Path) -> Path:
    """Build the wheel for an ABI, next to the source archive and the chart package."""
    if existing := os.environ.get("TEST_DIST"):
        out = Path(existing).resolve()
    else:
        subprocess.run([sys.executable, "-m", "scripts.dist", "--wheel", abi, "--out", out], cwd=ROOT, check=True)
    [built] = out.glob(f"p2pkv-{p2pkv.__version__}-*-{abi}-*.whl")
    return built


def start_agent(cluster: Cluster, python: Path) -> AgentProcess:
    """Start an agent with an environment's own command, in the cell of the cluster's other agents."""
    replace = "import os, sys; del os.environ['PYTHONPATH']; os.chdir('/'); os.execv(sys.argv[1], sys.argv[1:])"
    program = ["-c", replace, str(python.with_name("p2pkv")), "agent"]
    return cluster.launch(program=program, seeds=tuple(agent.address for agent in cluster.agents)).ready()


def share_both_ways(cluster: Cluster, first: Path, second: Path) -> None:
    """Run an agent and an engine in each of two environments, and move a block in each direction."""
    agents = {python: start_agent(cluster, python) for python in (first, second)}
    for writer, reader in ((first, second), (second, first)):
        for python, action in ((writer, "put"), (reader, "get")):
            assert run(python, ENGINE, action, agents[python].socket, writer).startswith(str(python.parents[1]))


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    interpreter("3.14")  # as in the image
    return build("abi3", tmp_path_factory.mktemp("dist"))


@pytest.fixture(scope="module")
def newest(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a Python 3.15 in which the wheel is installed."""
    return pythons.create_environment(interpreter("3.15"), tmp_path_factory.mktemp("newest"), wheel)


@pytest.fixture(scope="module")
def engine_directory(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create the directory that engines' pods copy, with the Dockerfile's own command."""
    directory = tmp_path_factory.mktemp("engine")
    [command] = re.findall(r"&& (.*/opt/p2pkv/engine.*)", (ROOT / "images" / "Dockerfile").read_text())
    here = {"python3": sys.executable, "/wheels/p2pkv-*.whl": wheel, "/opt/p2pkv/engine": directory}
    run(*(here.get(word, word) for word in command.split()))
    return directory


def test_wheel_is_tagged_with_the_stable_abi_and_its_glibc(wheel: Path) -> None:
    assert f"-cp312-abi3-manylinux_2_{required_glibc(wheel)}_" in wheel.name
    assert find_problems(wheel) == []


def test_chart_package_has_every_file_of_the_chart(wheel: Path) -> None:
    with tarfile.open(wheel.with_name(f"p2pkv-{p2pkv.__version__}.tgz")) as package:
        packaged = {ROOT / "helm" / name for name in package.getnames()}
    assert packaged == {path for path in (ROOT / "helm" / "p2pkv").rglob("*") if path.is_file()}


def test_commands_work_without_extras(newest: Path) -> None:
    command = newest.with_name("p2pkv")
    run(*pythons.pip(newest), "check")
    assert p2pkv.__version__ in run(command, "--version")
    run(command, "--help")
    run(command, "doctor", P2PKV_PEER_PORT="0", P2PKV_HTTP_PORT="0")
    run(newest, ROOT / "scripts" / "check_client_import.py")


async def test_operators_measure_with_the_wheel_alone(wheel: Path, tmp_path: Path) -> None:
    python = pythons.create_environment(interpreter("3.14"), tmp_path / "venv", f"{wheel}[bench]")
    command = python.with_name("p2pkv")
    trace = tmp_path / "trace.jsonl"
    requests = [{"timestamp": at, "input_length": 1024, "hash_ids": [at % 3, 3 + at % 3]} for at in range(12)]
    trace.write_text("".join(f"{json.dumps(request)}\n" for request in requests))
    for nodes in ("", "2"):
        assert "hit_percent" in run(command, "sim-cache", "--trace", trace, "--sizes", "4", "--nodes", nodes)
    async with scripted_engine.serve() as engine:
        flags = [
            "--scenario",
            "capacity",
            "--gpus",
            "2",
            "--prompt-tokens",
            "400",
            "--window",
            "2",
            "--ttft",
            "600",
            "--sessions",
            "8",
        ]
        fleet = [command, "bench", "fleet", f"--engines=a={engine.url}", "--out", tmp_path / "results"]
        assert "sessions_per_gpu" in await asyncio.to_thread(run, *fleet, *flags)


def test_our_benchmarks_need_one_more_install_step(wheel: Path, tmp_path: Path) -> None:
    python = pythons.create_environment(interpreter("3.14"), tmp_path, wheel)
    command = python.with_name("p2pkv")
    simulation = ["sim", "--nodes", "5", "--load", "1"]
    for line in (simulation, ["demo"], ["bench", "idle"], ["bench", "fleet"]):
        assert f"{python} -m pip install ./benchmarks" in run(command, *line, code=2)

    # pip clones the last commit.
    subprocess.run([*pythons.pip(python), "install", f"git+{ROOT.as_uri()}#subdirectory=benchmarks"], check=True)
    assert "p2pkv sim" in run(command, *simulation)
    assert "no vLLM was found" in run(command, "demo", code=2)
    assert "unknown system" in run(command, "bench", "fleet", "--system", "other", code=2)
    assert "p2pkv bench stress" in run(command, "bench", "stress", "--quick", "--reads", "2000")  # has a child process
    assert {path.name for path in tmp_path.glob("lib/*/*/p2pkv_benchmarks/**/*.c")} == {"preload.c", "ssd.c"}


def test_one_wheel_shares_blocks_between_pythons(wheel: Path, newest: Path, cluster: Cluster, tmp_path: Path) -> None:
    share_both_ways(cluster, pythons.create_environment(interpreter("3.12"), tmp_path, wheel), newest)


@pytest.mark.long
def test_python_3_11_wheel_shares_blocks_with_the_other(newest: Path, cluster: Cluster, tmp_path: Path) -> None:
    oldest = pythons.create_environment(interpreter("3.11"), tmp_path / "oldest", build("cp311", tmp_path))
    share_both_ways(cluster, oldest, newest)


def test_engine_directory_shadows_no_other_package(engine_directory: Path) -> None:
    assert sorted(os.listdir(engine_directory)) == ["p2pkv", f"p2pkv-{p2pkv.__version__}.dist-info"]


@pytest.mark.parametrize("version", ["3.12", pytest.param("3.13", marks=pytest.mark.long), "3.14", "3.15"])
def test_engine_directory_needs_only_msgspec(
    version: str, engine_directory: Path, newest: Path, cluster: Cluster, tmp_path: Path
) -> None:
    python = pythons.create_environment(interpreter(version), tmp_path, "msgspec")
    agent, path = start_agent(cluster, newest), str(engine_directory)
    assert run(python, "-c", LOAD_PLUGIN, PYTHONPATH=path) == "p2pkv.connectors.plugin\n"
    for action in ("put", "get"):
        assert run(python, ENGINE, action, agent.socket, version, PYTHONPATH=path).startswith(path)
