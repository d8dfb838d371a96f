"""Starts the cells of the selected tests together, and gives pytest their results.

A test belongs to a cell if it has a ``Replica`` or a ``Node`` as a parameter. It cannot use fixtures. Other tests run
as usual, while the engines start. Do not use pytest-xdist, whose workers would each start every engine.

``TEST_GPU_LOGS`` names the folder for the processes' logs and ``results.log``. ``TEST_GPU_START_S`` limits the time
for an engine's start.
"""

from __future__ import annotations

import importlib.util
import os
import tempfile
from collections import defaultdict
from pathlib import Path

import pytest

from benchmarks.gpu.engines import has_gpu
from tests.cluster.transports import HAVE_NIXL
from tests.gpu.cells import Cell, Job, Slots, engine_capacity

JOB = pytest.StashKey[Job]()
CELLS = pytest.StashKey[list[Cell]]()
TIMEOUT_S = 1800
"""On a small GPU, a test waits for other cells to end."""
CLEANUP_S = 30


def _missing(job: Job) -> str:
    """Return why this machine cannot run a test, or an empty string."""
    if not has_gpu():
        return "NO GPU"
    has_vllm = "P2PKV_VLLM_PYTHON" in os.environ or importlib.util.find_spec("vllm")
    if job.replicas and not has_vllm:
        return "NO VLLM: run pytest in vLLM's environment"
    if not HAVE_NIXL and any(node.transport == "nixl" for node in job.nodes):
        return "NO NIXL"
    return ""


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        job = Job(item.name, getattr(item, "obj", None), parameters)
        if not job.nodes:
            continue
        reason = _missing(job)
        if reason:
            item.add_marker(pytest.mark.skip(reason))
        else:
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))
            item.stash[JOB] = job


def pytest_collection_finish(session: pytest.Session) -> None:
    items_by_cell = defaultdict(list)
    for item in session.items:
        if JOB in item.stash:
            items_by_cell[item.stash[JOB].nodes[0].cell].append(item)
    if not items_by_cell or session.config.option.collectonly or session.testsfailed:
        return
    logs = Path(os.environ.get("TEST_GPU_LOGS") or tempfile.mkdtemp(prefix="p2pkv-gpu-logs-"))
    logs.mkdir(parents=True, exist_ok=True)
    capacity = engine_capacity()
    print(f"\nThere is memory for {capacity} engines at once. The logs are in {logs}.")
    slots = Slots(capacity)
    session.stash[CELLS] = []
    for items in items_by_cell.values():
        cell = Cell([item.stash[JOB] for item in items], slots, logs)
        if len(cell.replicas) <= capacity:
            cell.start()
            session.stash[CELLS].append(cell)
            continue
        for item in items:
            item.add_marker(pytest.mark.skip(f"TOO LITTLE MEMORY for {len(cell.replicas)} engines: select fewer tests"))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if JOB not in pyfuncitem.stash:
        return None
    pyfuncitem.stash[JOB].outcome.result(TIMEOUT_S)
    return True


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Let the cells remove their files. After an interruption, their processes end with this one."""
    is_complete = all(item.stash[JOB].outcome.done() for item in session.items if JOB in item.stash)
    if is_complete:
        for cell in session.stash.get(CELLS, []):
            cell.join(CLEANUP_S)
