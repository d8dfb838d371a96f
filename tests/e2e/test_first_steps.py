"""The README's quick start and the guide's trial work as written, and the first run on GPUs works on CPUs.

Each runs in its own network, mount and process namespaces, so its fixed ports and paths collide with nothing.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from p2pkv_benchmarks.replicas.model import make_model
from tests.e2e import newest
from tests.unit.docs.fences import blocks

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1200)]

ROOT = Path(__file__).parents[2]
ISOLATED = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
PRELUDE = "set -e\nip link set lo up\nfor place in /run /var/lib /dev/shm; do mount -t tmpfs tmpfs $place; done\n"
SHARED = "The engines share their KV cache."

GPU_MODEL = "Qwen/Qwen2.5-7B-Instruct"
SMALL_SHAPE = ["--layers=4", "--hidden=512", "--intermediate=128", "--heads=8", "--kv-heads=8"]
SMALL_SIZES = {
    "16GiB": "256MiB",
    "bytes 4G": "bytes 128M",
    "32GiB": "256MiB",
    "600000": "16384",  # the tokens that this arena holds
    "--prompt-tokens 16000": "--prompt-tokens 1200 --output-tokens 4",
    '"max_tokens":750': '"max_tokens":40',
}
WORKER_BYTES = 720 << 20
"""A CPU worker's memory, of which vLLM gives the KV cache what the process does not need."""
CPU_VLLM = """#!/bin/bash
export VLLM_CPU_OMP_THREADS_BIND=nobind OMP_NUM_THREADS=1 TORCHDYNAMO_DISABLE=1
export VLLM_HOST_IP=127.0.0.1 GLOO_SOCKET_IFNAME=lo HF_HUB_OFFLINE=1 PYTHONDONTWRITEBYTECODE=
exec {python} -m vllm.entrypoints.cli.main "$@" --dtype float32 --enforce-eager --max-model-len 2560 \\
  --max-num-batched-tokens 1024 --max-num-seqs 4 --gpu-memory-utilization {utilization}
"""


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
    paths = [*clone.glob("*.log"), *clone.glob(".cache/*.log")]
    logs = "".join(f"\n--- {log.name}\n{log.read_text()[-3000:]}" for log in paths)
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


@pytest.fixture
def first_run(clone):
    """Return the blocks of the first run on GPUs with small sizes, and a script that stands for its installation."""
    if not newest.PYTHON.exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("NO NEWEST VLLM: run `make vllm-newest`")
    make_model(newest.PYTHON, clone / GPU_MODEL, arguments=SMALL_SHAPE)
    node_kib = re.search(r"MemTotal: +(\d+)", Path("/sys/devices/system/node/node0/meminfo").read_text())[1]
    program = clone / "vllm"
    program.write_text(CPU_VLLM.format(python=newest.PYTHON, utilization=WORKER_BYTES / 1024 / int(node_kib)))
    program.chmod(0o755)
    steps = [block.text for block in blocks(ROOT / "docs/gpu.md")]
    for size, small in SMALL_SIZES.items():
        assert any(size in step for step in steps), size
        steps = [step.replace(size, small) for step in steps]
    # A socket's path is limited to 107 bytes.
    return ["set -o pipefail; run=/run PATH=$PWD:$PWD/.venv/bin:$PATH\n", *steps[1:]]


def test_first_run_on_gpus_verifies_a_hit(clone, first_run):
    installation, verify, *_ = first_run
    assert SHARED in run_in(clone, installation + verify)


def test_first_run_on_gpus_has_short_memory_and_a_right_hit_after_a_restart(clone, first_run):
    installation, verify, _, short_memory, restart, _ = first_run
    functions = "".join(re.findall(r"^\w+\(\) \{$.*?^\}\n", verify, re.MULTILINE | re.DOTALL))
    output = run_in(clone, installation + functions + short_memory + restart)

    assert "Auto set" in (clone / "vllm-0.log").read_text(), "the cache has an explicit size"
    assert "a request failed" not in (clone / "short.log").read_text()
    assert "memory is short" in (clone / "status.log").read_text()
    assert total("load_blocks", output) > 0
    assert "requests: " in (clone / "restart.log").read_text(), "there was no load"
    text_before, cached_before = (clone / "before.log").read_text().splitlines()
    text_after, cached_after = (clone / "after.log").read_text().splitlines()
    assert text_after == text_before
    assert '"cached_tokens": 0' in cached_before
    assert int(re.search(r"\d+", cached_after)[0]) >= 768


def total(counter, metrics):
    values = re.findall(rf"^vllm:p2pkv_{counter}_total\S* (\S+)$", metrics, re.MULTILINE)
    assert values, counter
    return sum(map(float, values))
