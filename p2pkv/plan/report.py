"""Formats a plan for a terminal, or as JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass

from p2pkv.plan.fleet import Fleet
from p2pkv.plan.quantities import format_gib, format_size, format_speed
from p2pkv.plan.sizing import Plan


@dataclass(frozen=True, kw_only=True)
class Report:
    """A plan with its advice. ``sizes_from`` names the source of the bytes per token."""

    plan: Plan
    fleet: Fleet
    sizes_from: str
    little_gain: list[str]
    notes: list[str]

    def as_json(self) -> str:
        """Return one JSON object."""
        advice = {"sizes_from": self.sizes_from, "little_gain": self.little_gain, "notes": self.notes}
        return json.dumps(asdict(self.plan) | advice)

    def as_text(self) -> str:
        """Return the figures in sections, followed by the advice."""
        plan = self.plan
        sections = {
            f"KV sizes, from {self.sizes_from}": self._sizes(),
            f"Sessions that fit, of {plan.sessions:,}": self._sessions(),
            f"Link speed from which a fetch pays, at a prefill of {plan.prefill_tokens_per_s:,} tokens/s": self._link(),
            "Configure on each node": self._settings(),
        }
        paragraphs = [
            "\n".join([title, *(f"  {label:<22}{value}" for label, value in rows)]) for title, rows in sections.items()
        ]
        advice = [f"p2pkv would gain little: {reason}" for reason in self.little_gain]
        advice += [f"Note: {note}" for note in self.notes]
        return "\n\n".join([*paragraphs, "\n".join(advice)]).rstrip()

    def _sizes(self) -> Iterator[tuple[str, str]]:
        checkpoint_bytes = self.plan.bytes_per_checkpoint
        yield "per token", format_size(self.plan.bytes_per_token)
        yield "per checkpoint", format_size(checkpoint_bytes) if checkpoint_bytes else "none"
        yield "per session", format_size(self.plan.bytes_per_session)

    def _sessions(self) -> Iterator[tuple[str, str]]:
        plan = self.plan
        gpus = self.fleet.tp * self.fleet.pp
        yield "GPUs", f"{self.fleet.nodes * self.fleet.node.gpus:,} ({self.fleet.node.gpus} per node)"
        yield "engines", f"{plan.engines:,}, each with its own KV cache on {gpus} GPU{'s' if gpus > 1 else ''}"
        if plan.sessions_without_p2pkv is None:
            yield "without p2pkv", "unknown"
        else:
            yield "without p2pkv", f"{plan.sessions_without_p2pkv:,}, if each always returns to the same engine"
        yield "with p2pkv", f"{plan.sessions_in_memory:,} in memory"
        if plan.disk_bytes:
            yield "with p2pkv and disks", f"{plan.sessions_with_p2pkv:,}"

    def _link(self) -> Iterator[tuple[str, str]]:
        plan = self.plan
        yield "for one engine", format_speed(plan.break_even_bytes_per_s)
        if plan.engines > self.fleet.nodes:
            yield "for a node's engines", format_speed(plan.node_break_even_bytes_per_s)

    def _settings(self) -> Iterator[tuple[str, str]]:
        plan = self.plan
        disks = self.fleet.node.disks
        total = format_size(plan.host_memory_bytes)
        yield "store.capacity", f"{format_gib(plan.arena_bytes)} (the arena; {total} with the agent and the GPU driver)"
        if disks:
            yield "disk.path", ", ".join(disks)
            yield "disk.capacity", f"{format_gib(plan.disk_bytes // len(disks))} (for each path)"
        elif plan.disk_wanted_bytes:
            size = format_gib(plan.disk_size_wanted_bytes)
            yield "disk", f"a disk of {size}, to hold every session (a disk needs at least twice the arena's size)"
        else:
            yield "disk", "none needed"
