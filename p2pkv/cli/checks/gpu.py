"""Converts the measurements of the GPU self-test to check results for ``p2pkv doctor --gpu``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from p2pkv.cli.checks.base import Check, Group, fail, ok, size, warn
from p2pkv.cli.checks.memory import check_gpu_driver
from p2pkv.selftest.run import AgentInfo, Results, Transfer

STALL_S_MAX: Final = 0.1
"""Maximum acceptable time, in seconds, for which registering the arena's host memory with CUDA may block other CUDA
calls.

The limit corresponds to several decode steps. The engine connector is designed to stay below half of this limit.
"""
LINK_SHARE_MIN: Final = 1 / 3
"""Minimum acceptable throughput between a GPU's pages and host memory, as a fraction of that of one contiguous copy.
It is far from 1, because a test of the default size takes only 5 ms, to which requests and checksums add.
"""
SLOW_HINTS: Final = {
    "scatter": "Loads are slow for this GPU. Try a larger --size here, or --block-size in vLLM.",
    "load": "Loads through the agent are slow. Try a larger --size, and check that the agent's CPUs are not busy.",
    "save": "Saves are slow. Try a larger --size, and give the agent more CPUs or store.copy_threads for checksums.",
}


def findings(results: Results, *, rdma: bool) -> list[Check]:
    """Convert the GPU self-test's measurements to doctor check results. ``rdma`` indicates whether this host has an
    active RDMA port.
    """
    checks = [_named(check, name, Group.ENGINE) for name, check in _setup(results)]
    checks += [_named(_transfer(each, results, rdma), each.route, Group.TRANSFERS) for each in results.transfers]
    if failed := results.failed:
        group = Group.TRANSFERS if results.registrations else Group.ENGINE
        checks.append(_named(fail(failed.problem, failed.hint), failed.step, group))
    return checks


def _named(check: Check, name: str, group: Group) -> Check:
    return msgspec.structs.replace(check, name=name, group=group)


def _setup(results: Results) -> Iterator[tuple[str, Check]]:
    environment = results.environment
    if environment and environment.torch:
        vllm = f", vLLM {environment.vllm}" if environment.vllm else ""
        yield "environment", ok(f"PyTorch {environment.torch}, CUDA {environment.cuda}{vllm}")
    if agent := results.agent:
        which = "none is running, so a temporary one was started" if agent.temporary else f"node {agent.node}"
        yield "agent", ok(f"{which}; arena of {size(agent.arena_bytes)}, {'with' if agent.nixl else 'without'} NIXL")
    if results.devices:
        names = ", ".join(dict.fromkeys(each.device for each in results.devices))
        indexes = f" (GPU {', '.join(map(str, results.gpus))})" if results.gpus else ""
        yield "devices", ok(f"{len(results.devices)} x {names}{indexes}, one process each")
        yield "nixl", _nixl(results)
    if agent and results.gpus and results.registrations:
        yield "registration", _registration(results, agent)
        yield "gpu driver", check_gpu_driver(agent.arena_bytes, allocated=not agent.temporary, gpus=len(results.gpus))
        yield "stall", _stall(results)
    if results.gpus and results.summaries:
        yield "contexts", _contexts(results)
    for line in results.warnings:
        yield "fallback", warn(line, "")


def _nixl(results: Results) -> Check:
    first = results.devices[0]
    major = results.environment.cuda.partition(".")[0] if results.environment else ""
    wanted = f"nixl-cu{major or 12}"
    hint = f"pip install --no-deps {wanted}, in the engine's environment."
    if not first.nixl:
        return warn(f"cannot be loaded, so blocks from peers pass through the arenas: {first.nixl_error}", hint)
    if major and not first.nixl.startswith(f"{wanted} "):
        return warn(f"{first.nixl} is loaded beside PyTorch for CUDA {major}", hint)
    return ok(first.nixl)


def _registration(results: Results, agent: AgentInfo) -> Check:
    least = min(each.registered_bytes for each in results.registrations)
    seconds = max(each.seconds for each in results.registrations)
    value = f"{size(least)} of the arena's {size(agent.arena_bytes)} registered for DMA in {seconds:.1f} s"
    if least < agent.arena_bytes:
        return warn(
            value, "Copies from unregistered memory are slower. Free GPU or host memory, or lower store.capacity."
        )
    return ok(value)


def _stall(results: Results) -> Check:
    longest_s = max(each.longest_stall_s for each in results.registrations)
    value = f"registration held up another thread's CUDA calls for at most {longest_s * 1e3:.0f} ms"
    if longest_s > STALL_S_MAX:
        return warn(value, "Engines pause for that long after an agent restart. Huge pages (store.huge_pages) help.")
    return ok(value)


def _contexts(results: Results) -> Check:
    foreign = [
        f"the process of GPU {gpu} has a CUDA context on GPU {', '.join(map(str, summary.foreign_contexts))}"
        for gpu, summary in zip(results.gpus, results.summaries, strict=True)
        if summary.foreign_contexts
    ]
    if foreign:
        return fail("; ".join(foreign), "Each takes about 0.8 GiB from another rank's GPU. Please report this.")
    return ok("every process has a CUDA context on its own GPU only")


def _transfer(transfer: Transfer, results: Results, rdma: bool) -> Check:
    share = transfer.gb_per_s / transfer.copy_gb_per_s
    value = (
        f"{transfer.page_bytes >> 10} KiB pages: {transfer.gb_per_s:.2f} GB/s, "
        f"{share:.2f} of the plain copy's {transfer.copy_gb_per_s:.1f} GB/s"
    )
    if transfer.route in SLOW_HINTS and results.gpus and share < LINK_SHARE_MIN:
        return warn(value, SLOW_HINTS[transfer.route])
    if not transfer.transport:
        return ok(value)
    direct = transfer.transport == "direct"
    value += "; direct, over NIXL" if direct else f"; through both arenas, over {transfer.transport}"
    if transfer.received_bytes:
        value += f"; received on {', '.join(f'{name} ({size(n)})' for name, n in transfer.received_bytes.items())}"
    if not direct:
        return warn(value, "Direct reads need NIXL in both agents and both engines, and for GPUs UCX's CUDA support.")
    ports = transfer.received_bytes
    if rdma and ports and not any(name.startswith("rdma ") for name in ports):
        return warn(value, "No RDMA port carried the bytes. Check transport.nixl_devices and UCX_NET_DEVICES.")
    return ok(value)
