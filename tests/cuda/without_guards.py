"""Remove each wait and each device selection in turn, and check that a test then fails.

    python -m tests.cuda.standin python -m tests.cuda.without_guards

Each run is a forked process, in which one statement of a module is replaced as the module is imported.
"""

import importlib.machinery
import os
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest

HERE = Path(__file__).parent


class Guard(NamedTuple):
    module: str
    statement: str
    replacement: str
    test: str
    symptom: str


CONTEXT, WRONG_KV = "a context was created on another engine's GPU", "WRONG KV"
LOAD = "test_worker.py::test_a_load_creates_no_context_on_another_gpu"
LINKER = "test_sglang.py::test_pages_are_saved_after_the_forward_pass_and_each_layer_is_there_when_it_is_announced"
TRTLLM = "test_trtllm.py::test_each_rank_saves_after_the_forward_pass_and_loads_before_it"
BUSY_PAGES = "test_vllm_connector.py::test_a_load_waits_for_a_step_that_still_uses_its_pages"
NIXL_THREADS = "test_worker.py::test_threads_that_call_nixl_have_selected_their_gpu"
REQUIRE = "test_device.py::test_any_thread_can_have_a_block_registered_ahead_of_its_turn"
LATE_AGENT = "test_gpu_memory.py::test_an_engine_keeps_its_margin_if_the_agent_starts_later"
GUARDS = [
    Guard("cuda_runtime", "self._budget.refusal(length)", "''", f"{LATE_AGENT}[None]", "margin is used"),
    Guard("vllm.paged.worker", "self._spare_memory.before_step()", "pass", f"{LATE_AGENT}[0.97]", "margin is used"),
    Guard("cuda_runtime", "    torch.cuda.set_device(device)", "", LOAD, "another device's"),
    Guard("cuda_runtime", "enter_device(self._device)\n        pacer", "pacer", LOAD, CONTEXT),
    Guard("cuda_runtime", "enter_device(self._device)\n        return", "return", REQUIRE, CONTEXT),
    Guard(
        "cuda_runtime",
        "_CAPTURE_MODE_RELAXED: Final = 2",
        "_CAPTURE_MODE_RELAXED = 0",
        "test_sglang.py::test_copies_do_not_break_a_graph_capture",
        "invalidated a graph capture",
    ),
    Guard(
        "vllm.paged.worker",
        ", initializer=device.enter",
        "",
        "test_worker.py::test_every_load_thread_selects_its_gpu",
        CONTEXT,
    ),
    Guard("vllm.paged.worker", "step_start.synchronize()", "pass", BUSY_PAGES, WRONG_KV),
    Guard(
        "vllm.paged.worker",
        " and self._unfinished[0].end.query()",
        "",
        "test_vllm_connector.py::test_pages_are_not_shared_until_the_device_has_written_them",
        "",
    ),
    Guard("pages.worker", "self._device.enter()\n        try", "try", NIXL_THREADS, "[3, 0]"),
    Guard("pages.worker", "self._device.enter()\n        self._register", "self._register", NIXL_THREADS, "[0, 3]"),
    Guard("sglang.copy_thread", "enter_device(self._device.index)", "pass", f"{LINKER}[mha]", CONTEXT),
    Guard("sglang.copy_thread", "event.synchronize()", "pass", f"{LINKER}[mha]", WRONG_KV),
    Guard("sglang.loads", "self._thread.synchronize()", "pass", f"{LINKER}[strided]", WRONG_KV),
    Guard(
        "sglang.copy_thread",
        "self.synchronize()",
        "pass",
        "test_sglang.py::test_a_failed_load_writes_nothing_later",
        "equal",
    ),
    Guard("trtllm", "self._thread.submit(enter_device, self._pages.device.index).result()", "pass", TRTLLM, CONTEXT),
    Guard("trtllm", "copied.synchronize()", "pass", TRTLLM, WRONG_KV),
]


def remove(guard):
    path = HERE.parents[1].joinpath("p2pkv", "connectors", *guard.module.split(".")).with_suffix(".py")
    source, loader = path.read_text(), importlib.machinery.SourceFileLoader
    assert source.count(guard.statement) == 1, f"{path} has changed"
    assert f"p2pkv.connectors.{guard.module}" not in sys.modules
    changed, get_code = compile(source.replace(guard.statement, guard.replacement), path, "exec"), loader.get_code
    loader.get_code = lambda self, name: changed if Path(self.path) == path else get_code(self, name)


def run_without(guard):
    """Return pytest's exit code and its output."""
    with tempfile.TemporaryFile("w+") as output:
        if not (child := os.fork()):
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            remove(guard)
            sys.exit(pytest.main([f"{HERE}/{guard.test}", "-q", "-Wignore", "--tb=short", "-pno:cacheprovider"]))
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        output.seek(0)
        return code, output.read()


def main():
    # Imported once for all runs. Asking NVML whether there is a GPU keeps CUDA usable after a fork.
    os.environ |= {"PYTORCH_NVML_BASED_CUDA_CHECK": "1", "VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1"}
    for module in ("vllm.engine.arg_utils", "vllm.v1.core.sched.scheduler", "vllm.v1.worker.gpu.kv_connector"):
        importlib.import_module(module)
    undetected = 0
    for guard in GUARDS:
        code, output = run_without(guard)
        detected = code == pytest.ExitCode.TESTS_FAILED and guard.symptom in output
        undetected += not detected
        verdict = "detected" if detected else f"NOT DETECTED\n{output}"
        print(f"{guard.module} without {' '.join(guard.statement.split())!r}: {verdict}", flush=True)
    sys.exit(bool(undetected))


if __name__ == "__main__":
    main()
