"""The setup scripts on machines that lack a program or a package."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[3] / "scripts"
TORCH_INDEX = "https://download.pytorch.org/whl/cpu"
BASIC_PROGRAMS = "bash cat cp cut dirname find grep mkdir rm sed sha256sum sort tail xargs"


class Machine:
    """A PATH with only basic programs, and the shell scripts that a test adds."""

    def __init__(self, folder):
        self.folder = folder
        for name in BASIC_PROGRAMS.split():
            (folder / name).symlink_to(shutil.which(name))

    def add(self, name, script=""):
        (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / name).chmod(0o755)
        return str(self.folder / name)

    def add_python(self, name, minor, *, complete=True):
        pretend = f"import ctypes, importlib.util, os, sys, sysconfig; sys.version_info = (3, {minor}, 0)"
        path = f"sys.executable = '{self.folder / name}'"
        parts = f"importlib.util.find_spec = os.path.exists = ctypes.CDLL = lambda name: {complete}"
        program = f'program=$2; shift 2; exec {sys.executable} -c "{pretend}; {path}; {parts}\n$program" "$@"'
        return self.add(name, program)

    def run(self, script, *arguments, **variables):
        environment = {"PATH": str(self.folder), **variables}
        command = [SCRIPTS / script, *arguments]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_missing_packages_are_named_in_one_command(machine):
    machine.add_python("python3", 12, complete=False)
    done = machine.run("prerequisites.sh")
    assert done.returncode == 2
    assert done.stderr.endswith("\nsudo apt-get update && sudo apt-get install -y g++ python3.12-venv python3.12-dev\n")


@pytest.mark.parametrize(("minor", "complete"), [(10, True), (16, True), (12, False)])
def test_unsuitable_default_python_is_passed_over(machine, minor, complete):
    machine.add("g++")
    machine.add_python("python3", minor, complete=complete)
    assert machine.run("prerequisites.sh").returncode == 2
    machine.add("uv", "echo /from/uv")
    assert machine.run("prerequisites.sh").stdout == "/from/uv\n"
    suitable = machine.add_python("python3.14", 14)
    assert machine.run("prerequisites.sh").stdout == f"{suitable}\n"
    assert machine.run("prerequisites.sh", PYTHON="python3").returncode == 2


def test_setup_prefers_the_pinned_python_and_engines_get_the_oldest(machine):
    machine.add("g++")
    machine.add("uname", "echo Linux x86_64")
    newest = machine.add_python("python3", 15)
    assert machine.run("prerequisites.sh").stdout == f"{newest}\n"
    assert "needs Python 3.11 to 3.14" in machine.run("prerequisites.sh", "--vllm").stderr

    pinned = machine.add_python("python3.14", 14)
    hidden_by_pyenv = machine.add_python("hidden", 12)
    machine.add("python3.12", '[ "$PYENV_VERSION" = 3.12 ] && exec hidden "$@"')
    assert machine.run("prerequisites.sh").stdout == f"{pinned}\n"
    assert machine.run("prerequisites.sh", "--vllm").stdout == f"{hidden_by_pyenv}\n"


def test_a_machine_without_vllm_wheels_is_told_so_first(machine):
    machine.add("uname", "echo Linux ppc64le")
    done = machine.run("prerequisites.sh", "--vllm")
    assert done.returncode == 2
    assert "this is Linux ppc64le" in done.stderr


def install_vllm(machine, *, torch_at, architecture="x86_64"):
    """Run setup with a pip that finds PyTorch only if its arguments contain ``torch_at``. Return pip's calls too."""
    machine.add("g++")
    machine.add("sleep")
    machine.add("uname", f'[ "$1" = -m ] && echo {architecture} || echo Linux {architecture}')
    machine.add(
        "python3",
        f"""case "$*" in
        -V) echo Python 3.12.3 ;;
        -c*version_info*) echo "$0" ;;
        "-m venv"*) mkdir -p "$3/bin"; cp "$0" "$3/bin/python" ;;
        "-m pip"*) echo "$*" >>"$PATH/calls"; case "$*" in *{torch_at}*) ;; *torch==*) exit 1 ;; esac ;;
        esac""",
    )
    done = machine.run("setup-vllm.sh", machine.folder / "a venv", SETUP_VLLM="cpu", SETUP_P2PKV="0")
    return done, (machine.folder / "calls").read_text().splitlines()


@pytest.mark.parametrize(("torch_at", "uses"), [("install", [False, False]), (TORCH_INDEX, [False, True, False])])
def test_pytorchs_index_is_used_only_for_a_missing_cpu_build(machine, torch_at, uses):
    done, calls = install_vllm(machine, torch_at=torch_at)
    assert done.returncode == 0, done.stderr
    assert [TORCH_INDEX in call for call in calls] == uses


@pytest.mark.parametrize("architecture", ["x86_64", "aarch64"])
def test_unreachable_pytorch_index_gives_commands_to_paste(machine, architecture):
    done, _ = install_vllm(machine, torch_at="nowhere", architecture=architecture)
    assert done.returncode == 1
    assert f"3.12.3 --platform manylinux_2_28_{architecture} --index-url {TORCH_INDEX} torch==" in done.stderr
