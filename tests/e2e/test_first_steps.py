"""The README's quick start and the guide's trial work as written.

Each runs in its own network, mount and process namespaces, so its fixed ports and paths collide with nothing.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.unit.docs.fences import blocks

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1200)]

ROOT = Path(__file__).parents[2]
ISOLATED = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
PRELUDE = "set -e\nip link set lo up\nfor place in /run /var/lib /dev/shm; do mount -t tmpfs tmpfs $place; done\n"
SHARED = "The engines share their KV cache."


@pytest.fixture
def clone(tmp_path):
    """Return a directory that has the environments of a clone after its setup."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "curl"))):
        pytest.skip("needs root, iproute2 and curl")
    for name in (".venv", ".venv-vllm"):
        (tmp_path / name).symlink_to(ROOT / name)
    return tmp_path


def run_in(clone, commands):
    """Run commands in one shell, and return their output."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("P2PKV_", "VLLM_", "XDG_"))}
    variables |= {"HOME": str(clone), "VLLM_NO_USAGE_STATS": "1"}
    command = [*ISOLATED, "bash", "-c", PRELUDE + commands]
    result = subprocess.run(
        command, cwd=clone, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    logs = "".join(f"\n--- {log.name}\n{log.read_text()[-3000:]}" for log in clone.glob(".cache/*.log"))
    assert result.returncode == 0, result.stdout + logs
    return result.stdout


def test_quick_start_passes_verify(clone, model):
    (clone / ".cache").mkdir()
    (clone / ".cache/demo-model").symlink_to(model)
    [quick_start] = [block for block in blocks(ROOT / "README.md") if "p2pkv verify" in block.text]
    assert SHARED in run_in(clone, quick_start.commands())


def test_trial_ends_with_saved_tokens(clone):
    lines = "".join(block.commands() for block in blocks(ROOT / "docs/guide/trial.md")).splitlines(keepends=True)
    after_setup = [line for line in lines if not re.search(r"\bmake (demo|setup)", line)]
    output = run_in(clone, "".join(after_setup))
    assert SHARED in output
    assert re.search(r"^hit rate +48\.0 %", output, re.MULTILINE), output
    assert re.search(r"^saved +Prompt tokens: 1,920;", output, re.MULTILINE), output
