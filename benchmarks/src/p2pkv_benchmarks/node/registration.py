"""Measures how much of a real agent's arena the connector registers, beside a simulated vLLM that fills its GPUs."""

from __future__ import annotations

from typing import Final
from unittest.mock import patch

from p2pkv_benchmarks.node.cases import Measured
from p2pkv_benchmarks.node.cell import Cell
from p2pkv_benchmarks.node.simulated import engine
from p2pkv_benchmarks.node.simulated.host import simulate_memory

UNMAPPED_ADDRESS: Final = 1 << 60
"""Stands for the arena's address, so that prefaulting cannot allocate memory."""
TIMEOUT_S: Final = 100.0


def measure_registration(cell: Cell) -> Measured:
    """Start each rank as the vLLM plugin and the connector do, and wait until its registration ends."""
    driver = engine.Driver(cell.case.ranks)
    engine.install(driver)
    simulate_memory()
    # These modules import PyTorch and vLLM.
    from p2pkv.connectors.gpu import cuda_runtime
    from p2pkv.connectors.gpu.registration_budget import RegistrationBudget
    from p2pkv.connectors.vllm.common import cache_sizing
    from p2pkv.connectors.vllm.paged.spare_memory import SpareMemory

    patch.object(cuda_runtime, "enter_device", driver.set_device).start()
    cache_sizing.install()
    arena_bytes = cell.size.arena_bytes
    agent = cell.start_agent("node", arena_bytes)
    registered_bytes = 0
    for device in range(cell.case.ranks):
        worker = engine.Worker(driver, device, agent.socket)
        worker.init_device()
        budget = RegistrationBudget(device)
        SpareMemory(worker, device, budget)
        registration = cuda_runtime.HostRegistration(device, UNMAPPED_ADDRESS, arena_bytes, budget=budget)
        registration.wait(TIMEOUT_S)
        registered_bytes += registration.registered_bytes
    share = registered_bytes / (cell.case.ranks * arena_bytes)
    # Scaled to the whole arena, or a registration that stops early would seem to need few handles.
    handles = round(sum(driver.handles) / share) if share else None
    return Measured(percent=100 * share, handles=handles)
