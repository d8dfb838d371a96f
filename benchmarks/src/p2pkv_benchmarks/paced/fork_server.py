"""Starts vLLM servers by forking a process that has imported vLLM. Runs in vLLM's environment.

    python -m p2pkv_benchmarks.paced.fork_server SOCKET MODULE...

Imports are most of an engine's startup. Repeating them for a restart would take the CPUs from the engines that are
being measured. A client sends a :class:`Launch` as one line, and receives the ID of the engine's process group. The
engine is killed when the client closes the connection.
"""

from __future__ import annotations

import gc
import importlib
import importlib.util
import math
import os
import signal
import socketserver
import sys
import threading
import time
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import msgspec

from p2pkv.bench.fleet import pace
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import census
from p2pkv_benchmarks.paced.engines import Launch
from p2pkv_benchmarks.replicas.engine import API_SERVER

HOLD_S: Final = 0.25
IDLE_POLL_S: Final = 0.005
FILE_IO: Final = "vllm.fs_io_C"
PRELOADED: Final = (
    API_SERVER,
    "vllm.v1.engine.async_llm",
    "vllm.model_executor.layers.quantization.online.base",
    "vllm.model_executor.models.llama",
    "vllm.model_executor.models.transformers",
    "vllm.entrypoints.anthropic.api_router",
    "vllm.entrypoints.generate.structured_decisions.api_router",
    "vllm.entrypoints.openai.chat_completion.api_router",
    "vllm.entrypoints.openai.responses.api_router",
    "vllm.entrypoints.openai.completion.api_router",
    "vllm.entrypoints.scale_out.render.api_router",
    "vllm.entrypoints.scale_out.token_in_token_out.api_router",
    "vllm.v1.kv_offload.tiering.spec",
    "model_hosting_container_standards.sagemaker",
    "transformers.modeling_layers",
)


class _Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        launch = msgspec.json.decode(self.rfile.readline(), type=Launch)
        os.setsid()
        with open(launch.log, "ab") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        os.environ.update(launch.variables)
        if pace.HOST_COPY_VARIABLE in launch.variables:
            poll_loads_slowly()
        sys.argv[1:] = launch.arguments
        self.wfile.write(b"%d\n" % os.getpid())
        threading.Thread(target=self._die_with_client, daemon=True).start()
        with netns.inside(launch.namespace):
            _run_engine(launch.arguments)

    def _die_with_client(self) -> None:
        try:
            self.connection.recv(1)
        finally:
            os.killpg(0, signal.SIGKILL)


class _Server(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    max_children = request_queue_size = 1_024


def _run_engine(arguments: Sequence[str]) -> None:
    if "--tensor-parallel-size" in arguments:
        from p2pkv_benchmarks.paced import multi_host  # only the newest vLLM can import it

        multi_host.avoid_busy_waits()
        if "--headless" in arguments:
            multi_host.run_headless()
            return
    importlib.import_module(API_SERVER).main()


def configure_as_on_gpus() -> None:
    """Undo two choices of vLLM's CPU platform: synchronous scheduling, and a spawned engine core."""
    from vllm.platforms.cpu import CpuPlatform

    for_cpus = CpuPlatform.check_and_update_config

    def check_and_update_config(config: Any) -> None:
        for_cpus(config)
        config.scheduler_config.async_scheduling = True
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"

    CpuPlatform.check_and_update_config = staticmethod(check_and_update_config)


def batch_decode_outputs() -> None:
    """Make the engine core hand over the outputs of decode steps in bursts. Waking the API server for each step would
    take a quarter of the benchmark's CPU time. A request's first and last token are never delayed.
    """
    from vllm.v1.engine.core import EngineCoreProc

    step, held, sent_at = EngineCoreProc.step_with_batch_queue, list[Any](), 0.0

    def step_with_batch_queue(core: Any) -> tuple[None, bool]:
        nonlocal sent_at
        by_client, executed = step(core)
        held.extend(new := (by_client or {}).items())
        urgent = any(each.prefill_stats or each.finished for _, outputs in new for each in outputs.outputs)
        if urgent or not executed or time.monotonic() - sent_at > HOLD_S:
            sent_at = time.monotonic()
            while held:
                core.output_queue.put_nowait(held.pop(0))
        return None, executed

    EngineCoreProc.step_with_batch_queue = step_with_batch_queue


def poll_loads_slowly() -> None:
    """Make an engine that only waits for loads poll less often. vLLM runs its scheduler every millisecond, and a load
    over the simulated devices takes hundreds.
    """
    from vllm.v1.engine.core import EngineCoreProc

    process = EngineCoreProc._process_engine_step
    was_waiting = False

    def process_engine_step(core: Any) -> bool:
        nonlocal was_waiting
        executed: bool = process(core)
        is_waiting = not executed and core.scheduler.has_unfinished_requests() and not core.scheduler.running
        if is_waiting and was_waiting:
            time.sleep(IDLE_POLL_S)
        was_waiting = is_waiting
        return executed

    EngineCoreProc._process_engine_step = process_engine_step


def drop_histogram_buckets() -> None:
    """Keep only the sum and count of each histogram. No router reads the buckets, which are most of a scrape's cost."""

    def prepare_buckets(histogram: Any, _bounds: object) -> None:
        histogram._upper_bounds = [math.inf]

    patch("prometheus_client.Histogram._prepare_buckets", prepare_buckets).start()


def borrow_file_io() -> None:
    """Give a vLLM that was built from source the native file I/O of the wheel whose kernels it uses. Its file tier
    would otherwise fall back to Python, and take the scheduler's GIL for every block.
    """
    if importlib.util.find_spec(FILE_IO):
        return
    for directory in sys.path:
        spec = PathFinder.find_spec(FILE_IO, [str(Path(directory, "vllm"))])
        if spec:
            sys.modules[FILE_IO] = importlib.util.module_from_spec(spec)
            return


def main() -> None:
    """Import vLLM and the named modules, and serve until the process is killed."""
    borrow_file_io()
    for name in (*sys.argv[2:], *PRELOADED):
        importlib.import_module(name)
    configure_as_on_gpus()
    batch_decode_outputs()
    drop_histogram_buckets()
    census.install()
    gc.freeze()  # a collection in an engine would otherwise copy every shared page
    patch.object(gc, "unfreeze").start()  # vLLM calls it when it exits
    _Server(sys.argv[1], _Handler).serve_forever()


if __name__ == "__main__":
    main()
