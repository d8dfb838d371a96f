"""Takes snapshots between faults: every process's counters and the resource use of the surviving processes."""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from pathlib import Path

import msgspec

from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.procfs import group_of, running
from p2pkv.launch.queries import responds_ok
from tests.soak.cell import Cell
from tests.soak.claims import Log, ResourceUsage, Snapshot
from tests.soak.client import ClientCounters, counters_file
from tests.soak.prompts import Prompts

AGENT_METRICS = {
    "memory_hits": ("p2pkv_tier_blocks_total", {"tier": "dram", "result": "hit"}),
    "disk_hits": ("p2pkv_tier_blocks_total", {"tier": "ssd", "result": "hit"}),
    "peer_memory_hits": ("p2pkv_peer_blocks_total", {"tier": "dram"}),
    "peer_disk_hits": ("p2pkv_peer_blocks_total", {"tier": "ssd"}),
    "shared_hits": ("p2pkv_shared_read_blocks_total", {}),
    "evictions": ("p2pkv_evictions_total", {}),
    "disk_writes": ("p2pkv_disk_written_blocks_total", {}),
    "shared_writes": ("p2pkv_shared_written_blocks_total", {}),
    "disk_errors": ("p2pkv_disk_errors_total", {}),
    "shared_errors": ("p2pkv_shared_errors_total", {}),
    "disk_bad": ("p2pkv_disk_bad_blocks_total", {}),
    "shared_bad": ("p2pkv_shared_bad_blocks_total", {}),
    "memory_short": ("p2pkv_memory_short", {}),
    "rejected": ("p2pkv_rejected_blocks_total", {}),
}
ENGINE_METRICS = {"engine_loads": ("vllm:p2pkv_load_blocks_total", {})}
IN_FLIGHT_METRICS = (
    "p2pkv_leases",
    "p2pkv_engine_requests_in_flight",
    "p2pkv_pulls_in_flight_blocks",
    "p2pkv_pulls_waiting",
)
_TRACEBACK = re.compile(r"Traceback \(most recent call last\)")
_OUR_FRAME = re.compile(r'File "[^"]*/p2pkv/(?:connectors|client)/')
"""Matches p2pkv frames in an engine's log. Other tracebacks there are vLLM's own and are ignored."""


class Watch:
    """Accumulates counters across restarts. Increments between the last snapshot and a process's exit are lost."""

    def __init__(self, cell: Cell, prompts: Prompts) -> None:
        self._cell, self._prompts = cell, prompts
        self._by_life: dict[tuple[str, int], Counter[str]] = {}

    def snapshot(self) -> Snapshot:
        """Take a snapshot of the cell. No process may be suspended."""
        cell = self._cell
        served = [(agent.child, agent.http, AGENT_METRICS) for agent in cell.agents]
        served += [
            (each.child, each.url, ENGINE_METRICS) for each in cell.replicas if responds_ok(f"{each.url}/health")
        ]
        for child, url, metrics in served:
            samples = scrape(url)
            found = {what: round(total(samples, name, **labels)) for what, (name, labels) in metrics.items()}
            self._by_life[child.name, child.pid] = Counter(found)
        counts = {name: Counter[str]() for name in cell.running if not name.startswith("router")}
        for (name, _), found in self._by_life.items():
            counts[name].update(found)
        for i in range(len(cell.agents)):
            with contextlib.suppress(FileNotFoundError):  # the client is still starting
                seen = msgspec.json.decode(counters_file(cell.directory, i).read_bytes(), type=ClientCounters)
                counts[f"client {i}"].update(msgspec.structs.asdict(seen))
        counts["requests"] = self._prompts.counts()
        held = {name: resource_usage(cell.running[name].pid) for name in cell.survivors if cell.running[name].alive}
        return Snapshot(counts, held, bytes_in(cell.share))

    def in_flight(self) -> int:
        """Return the number of leases, requests and pulls in flight on all agents."""
        samples = [scrape(agent.http) for agent in self._cell.agents]
        return round(sum(total(each, name) for each in samples for name in IN_FLIGHT_METRICS))

    def logs(self) -> list[Log]:
        """Return log statistics for each process, covering all of its restarts."""
        logs = []
        for name, child in self._cell.running.items():
            text = child.log.read_text(errors="replace")
            tracebacks = len((_OUR_FRAME if name.startswith("replica") else _TRACEBACK).findall(text))
            logs.append(Log(process=name, lines=text.count("\n"), size_bytes=len(text), tracebacks=tracebacks))
        return logs


def resource_usage(group: int) -> ResourceUsage:
    """Return the resources used by a process group.

    Shared memory is counted in mappings, because an arena's resident size only reflects recent accesses.
    """
    memory_kib = descriptors = threads = mappings = 0
    for pid in running():
        if group_of(pid) == group:
            with contextlib.suppress(OSError, KeyError):  # the process may have exited
                lines = Path(f"/proc/{pid}/status").read_text().splitlines()
                status = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
                memory_kib += int(status["RssAnon"][0]) + int(status["VmSwap"][0])
                threads += int(status["Threads"][0])
                descriptors += len(os.listdir(f"/proc/{pid}/fd"))
                maps = Path(f"/proc/{pid}/maps").read_text().splitlines()
                mappings += sum(line.split()[1].endswith("s") for line in maps)
    return ResourceUsage(memory_kib / 1024, descriptors, threads, mappings)


def bytes_in(directory: Path) -> int:
    size = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                size += os.stat(os.path.join(parent, name)).st_size
    return size
