""".ci/run selects its stages by the paths that changed. It runs here in a small repository, with a fake ``make``."""

import os
import re
import shutil
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from scripts.select_stages import ALWAYS, EVERYTHING, ROWS, reasons_for_paths, row_of

ROOT = Path(__file__).parents[3]
FULL_RUN = {*ALWAYS.split(), *EVERYTHING.split(), "vllm", "more-engines", "cuda-libs"}
AGENT_RUN = {*ALWAYS.split(), "vllm", "vllm-newest", "benchmarks", "smoke"}
AGENT_FILE = "p2pkv/agent/daemon.py"

FAKE_MAKE = """#!/bin/sh
case " $* " in *" test "*) echo a-test >.cache/skipped-tests ;; esac
case " $* " in *" $FAILING_TARGET "*) exit 2 ;; esac
"""
FAKE_PROGRAMS = {
    "bin/make": FAKE_MAKE,
    "bin/id": "#!/bin/sh\necho 1000\n",  # as root, the script would install Debian's packages
    "bin/g++": "#!/bin/sh\n",
    "bin/npm": "#!/bin/sh\n",
    "bin/sleep": "#!/bin/sh\n",
    ".venv/bin/python": "#!/bin/sh\n",
}
REAL_PROGRAMS = "bash cat dirname git head ln mkdir mktemp rm sed tail tee timeout touch"


class Checkout:
    """A repository with CI's scripts and one file of the agent, whose only commit is also ``origin/main``."""

    def __init__(self, root):
        self.root = root
        for name in (".ci/run", "scripts/select_stages.py", "requirements/vllm-sources.txt"):
            self.write(name, (ROOT / name).read_text())
        for name, text in FAKE_PROGRAMS.items():
            self.write(name, text).chmod(0o755)
        for name in REAL_PROGRAMS.split():
            (root / "bin" / name).symlink_to(shutil.which(name))
        (root / "bin/python3").symlink_to(sys.executable)
        # The host's libraries must not decide whether the stage "tools" passes.
        script = (root / ".ci/run").read_text()
        self.write(".ci/run", script.replace("/sbin/ldconfig -p", "echo libnuma.so.1"))
        self.write(AGENT_FILE, "first")
        self.git("init")
        self.commit()
        self.git("update-ref", "refs/remotes/origin/main", "HEAD")

    def write(self, name, text="changed"):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def run(self, *command, **variables):
        environment = {"PATH": str(self.root / "bin"), "CI": "true", "FAILING_TARGET": "none", **variables}
        return subprocess.run(command, cwd=self.root, env=environment, capture_output=True, text=True, check=False)

    def git(self, *arguments):
        self.run("git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments).check_returncode()

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "--message", "change")

    def ci(self, *arguments, **variables):
        return self.run("bash", ".ci/run", *arguments, **variables)

    def selected(self, *arguments):
        return set(self.run("python3", "scripts/select_stages.py", *arguments).stdout.split())


def stages_that_ran(result):
    return sorted(re.findall(r"^(\S+) +\d+ s  \S", result.stdout, re.MULTILINE))


@pytest.fixture
def checkout(tmp_path):
    if not shutil.which("git"):
        pytest.skip("git is not installed")
    return Checkout(tmp_path)


@pytest.fixture(scope="module")
def tracked_paths():
    if not (shutil.which("git") and (ROOT / ".git").exists()):
        pytest.skip("this is not a git checkout")
    return os.fsdecode(subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT)).split("\0")[:-1]


def test_every_tracked_path_has_a_row(tracked_paths):
    assert [path for path in tracked_paths if row_of(path) is None] == []


def test_every_pattern_decides_for_a_tracked_path(tracked_paths):
    unused = {pattern for row in ROWS for pattern in row.patterns.split()}
    for path in tracked_paths:
        if row := row_of(path):
            unused -= {pattern for pattern in row.patterns.split() if fnmatchcase(path, pattern)}
    assert unused == set()


def test_rows_name_only_known_stages():
    assert {stage for row in ROWS for stage in row.stages.split()} == {*EVERYTHING.split(), "smoke"}


@pytest.mark.parametrize("path", ["p2pkv/connectors/new.py", "p2pkv/native/new.cpp", "tests/cuda/test_new.py"])
def test_cuda_code_selects_the_stand_in(path):
    assert "standin" in reasons_for_paths([path])


@pytest.mark.parametrize("path", ["p2pkv/agent/engine/new.py", "p2pkv/agent/hbm/new.py"])
def test_the_agents_code_for_engines_selects_the_connectors(path):
    assert "connectors" in reasons_for_paths([path])


@pytest.mark.parametrize("path", ["unknown/file", "Makefile", ".ci/run", "scripts/select_stages.py"])
def test_an_unknown_path_or_the_build_selects_everything(path):
    assert set(reasons_for_paths([AGENT_FILE, path])) == set(EVERYTHING.split())


@pytest.mark.parametrize("base", ["", "no-such-commit"])
def test_everything_is_selected_without_a_base(checkout, base):
    checkout.write(AGENT_FILE)
    assert checkout.selected(base) == FULL_RUN


def test_everything_is_selected_without_git(checkout):
    checkout.write(AGENT_FILE)
    (checkout.root / "bin/git").unlink()
    assert checkout.selected() == FULL_RUN


def test_uncommitted_and_untracked_files_count(checkout):
    checkout.write(AGENT_FILE)
    checkout.write("helm/new.yaml")
    assert checkout.selected() == AGENT_RUN | {"helm"}


def test_a_renamed_file_counts_under_its_old_name(checkout):
    checkout.git("mv", AGENT_FILE, "notes.md")
    checkout.commit()
    assert checkout.selected() == AGENT_RUN


def test_a_fresh_clone_runs_every_stage_once(checkout):
    result = checkout.ci()
    assert result.returncode == 0, result.stdout
    assert stages_that_ran(result) == sorted(FULL_RUN)


def test_a_change_to_the_agent_runs_its_stages_and_says_why(checkout):
    checkout.write(AGENT_FILE)
    checkout.write("CHANGELOG.md")
    checkout.commit()
    result = checkout.ci()
    assert result.returncode == 0, result.stdout
    assert stages_that_ran(result) == sorted(AGENT_RUN)
    assert f"smoke: {AGENT_FILE} changed" in result.stderr


def test_every_stage_runs_if_the_selection_fails(checkout):
    checkout.write("scripts/select_stages.py", "print('tools'); raise SystemExit(1)")
    assert stages_that_ran(checkout.ci()) == sorted(FULL_RUN | {"smoke", "vllm-newest"})


@pytest.mark.parametrize(("target", "stage"), [("test-standin", "standin"), ("test-conformance", "engines")])
def test_a_failure_in_either_lane_fails_the_run(checkout, target, stage):
    result = checkout.ci(FAILING_TARGET=target)
    assert result.returncode == 1
    assert f"CI FAILED: {stage}\n" in result.stdout
    assert "e2e" in stages_that_ran(result)


def test_named_stages_run_whatever_changed(checkout):
    checkout.write(AGENT_FILE)
    assert stages_that_ran(checkout.ci("lint", "helm")) == ["helm", "lint"]
