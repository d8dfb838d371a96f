"""Diagnostic findings about this node's disks and the shared storage. Each finding has a section in docs/runbook.md."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final

from p2pkv.agent.diagnostics.misses import evictions_are_harmless, evictions_cause_misses
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.monitor.findings import ERROR, NOTE, WARNING, Finding
from p2pkv.store.backoff import ERRORS_IN_A_ROW, TierHealth

DISK: Final = "the disk tier"
SHARED: Final = "the shared storage"
CHECK_DISK: Final = "Check the device and its free space: dmesg; df -h"
LOST_AT_STARTUP: Final = f"{DISK}: lost at startup"
MISSED_MIN: Final = 100
"""Number of KV blocks per hour that a storage tier may fail to write before a diagnostic finding is reported. If the
tier wrote no blocks at all during that hour, a single unwritten block is enough.
"""
CAUSE_CHARS_MAX: Final = 400
_BLOCK_NAME: Final = re.compile(r"(?<=[0-9a-f]{16}/[0-9a-f]{2}/)[0-9a-f]{2,}")


def without_block_names(text: str) -> str:
    """Redact the block hashes from object names in a storage error message.

    A leaked hash would let a reader confirm a guess of the prompt.
    """
    return _BLOCK_NAME.sub("HASH", text)


def tier_faults(lower: LowerTiers) -> Counter[str]:
    """Return the error and write counters of the disk and shared storage tiers since startup.

    The counters are sampled into the history that :func:`tier_findings` reads.
    """
    counts = Counter[str]()
    for name, tier in _tiers(lower):
        counts.update({f"{each.name}: errors": each.read_errors + each.write_errors for each in tier.health})
        counts[f"{name}: corrupt"] = tier.store.counters.bad_blocks
        counts[f"{name}: written"] = tier.store.counters.written_blocks
        counts[f"{name}: missed"] = tier.demotion.missed_blocks
        counts[f"{name}: missed while paused"] = tier.demotion.missed_while_paused
    for disk in lower.devices:
        if disk.startup_loss is not None:
            counts[f"{DISK}: corrupt"] -= disk.startup_loss.counted
            counts[LOST_AT_STARTUP] += disk.startup_loss.counted
    if lower.shared is not None and not lower.shared.read_only:
        counts[f"{SHARED}: unrenewed"] = lower.shared.store.unrenewed_blocks
    return counts


def failing_tiers(lower: LowerTiers) -> list[str]:
    """Return the names ("ssd", "shared") of the tiers with a device or service that keeps failing."""
    failing = (tier for _, tier in _tiers(lower) if any(map(_is_failing, tier.health)) or _lacks_a_disk(tier))
    return [tier.tier.name.lower() for tier in failing if not _is_read_only(tier)]


def tier_findings(lower: LowerTiers, last_hour: Counter[str]) -> Iterator[Finding]:
    """Yield diagnostic findings for current storage tier problems and for problems within the last hour."""
    if lower.disk is not None:
        yield from _unused_disks(lower.disk)
    for name, tier in _tiers(lower):
        problems = [each for health in tier.health for each in _errors(health, last_hour[f"{health.name}: errors"])]
        if _is_read_only(tier):
            problems = []
            text = f"{SHARED} refuses writes, so this node, which only reads it, cannot enforce its limits"
            todo = "Leave shared.capacity empty and shared.keep_hours 0; if other nodes write, give this one access."
            yield Finding("shared-storage-failing", NOTE, text, todo)
        kind = "disk-failing" if name == DISK else "shared-storage-failing"
        todo = CHECK_DISK if name == DISK else "Check shared.url and its credentials: p2pkv doctor"
        yield from (
            Finding(kind, level, text, "No action, unless it recurs." if level == NOTE else todo)
            for level, text in problems
        )
        if corrupt := last_hour[f"{name}: corrupt"]:
            text = f"{corrupt} blocks in {name} were found corrupt or lost in the last hour"
            todo = CHECK_DISK if name == DISK else "Check whether another program changes the objects."
            yield Finding(kind, WARNING, text, todo)
        if not any(map(_is_failing, tier.health)):
            yield from _not_written(name, tier, last_hour)
    if last_hour[LOST_AT_STARTUP]:
        todo = "Unless this was intended, exclude disk.path from cleanup jobs, and check the device: dmesg"
        for disk in lower.devices:
            if disk.startup_loss is not None:
                yield Finding("disk-failing", WARNING, disk.describe_loss(disk.startup_loss), todo)
    if unrenewed := last_hour[f"{SHARED}: unrenewed"]:
        text = f"{unrenewed} blocks in use were not renewed in {SHARED} in the last hour, so they may expire early"
        yield Finding("shared-storage-failing", WARNING, text, "Check the storage's write speed, and the agent's log.")
    if lower.shared is not None and lower.shared.has_too_many_blocks:
        text = f"{SHARED} has more blocks than can be announced, so the oldest ones are never read"
        yield Finding("shared-storage-failing", WARNING, text, "Lower shared.capacity, or use larger blocks.")


def discard_findings(blocks: LocalBlocks) -> Iterator[Finding]:
    """Yield a finding for each recent report of blocks that a limit or a setting has taken out of use."""
    sources = [blocks.discards, blocks.layouts.discards, *(disk.discards for disk in blocks.lower.devices)]
    for source in sources:
        for text in source.recent():
            yield Finding("blocks-discarded", NOTE, text, "No action, if this was intended (docs/runbook.md#guards).")


def _tiers(lower: LowerTiers) -> list[tuple[str, DiskTier | SharedTier]]:
    return [*((DISK, tier) for tier in lower.local), *((SHARED, tier) for tier in lower.remote)]


def _lacks_a_disk(tier: DiskTier | SharedTier) -> bool:
    return isinstance(tier, DiskTier) and any(finding.level == ERROR for finding in _unused_disks(tier))


def _unused_disks(tier: DiskTier) -> Iterator[Finding]:
    """Yield a finding for each disk that was left out at startup, is withdrawn or is avoided."""
    for text in tier.store.left_out.values():
        yield Finding("disk-failing", ERROR, text, "Repair, mount or replace the device, and restart the agent.")
    for guard in tier.guards:
        if guard.problem:
            level = ERROR if guard.disk.withdrawn else WARNING
            yield Finding("disk-failing", level, guard.problem, "Check the device: dmesg; smartctl; iostat -x")


def _is_read_only(tier: DiskTier | SharedTier) -> bool:
    """Return whether a storage tier is shared storage that rejects writes but is otherwise healthy, on a node that is
    configured for read-only access.
    """
    only_reads = isinstance(tier, SharedTier) and tier.read_only
    return only_reads and all(health.writes is not None and health.reads is None for health in tier.health)


def _is_failing(health: TierHealth) -> bool:
    return any(each is not None and each.errors >= ERRORS_IN_A_ROW for each in (health.reads, health.writes))


def _errors(health: TierHealth, errors_last_hour: int) -> Iterator[tuple[str, str]]:
    """Yield a (severity, message) pair for each current or recent I/O failure of a storage device or service.

    A read or write failure stays active until a later read or write, respectively, succeeds.
    """
    for operations, failure in (("reads from", health.reads), ("writes to", health.writes)):
        if failure is not None and (errors_last_hour or failure.errors >= ERRORS_IN_A_ROW):
            cause = without_block_names(failure.last_error)[:CAUSE_CHARS_MAX]
            since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(failure.since))
            level = ERROR if failure.errors >= ERRORS_IN_A_ROW else WARNING
            yield level, f"{operations} {health.name} have failed since {since} (errors: {failure.errors}): {cause}"
    if errors_last_hour and health.reads is None and health.writes is None:
        yield NOTE, f"{health.name} had {errors_last_hour} errors in the last hour, and works again"


def _not_written(name: str, tier: DiskTier | SharedTier, last_hour: Counter[str]) -> Iterator[Finding]:
    """Yield a diagnostic finding if KV blocks are not being written to an otherwise healthy storage tier."""
    missed, written = last_hour[f"{name}: missed"], last_hour[f"{name}: written"]
    if tier.demotion.write_limit_reached:
        text = f"{name} has reached its daily write limit, except for any remaining reserve for reused prompts"
        level = WARNING if evictions_cause_misses(last_hour) else NOTE  # the operator has chosen the limit
        yield Finding("tier-not-written", level, text, "Raise disk.write_max_per_day, or set disk.write to reused.")
    elif isinstance(tier, SharedTier) and tier.is_full:
        text = f"{name} has no room for new blocks"
        yield Finding("tier-not-written", WARNING, text, "Raise shared.capacity.")
    elif missed and (not written or missed > MISSED_MIN):
        if 2 * last_hour[f"{name}: missed while paused"] <= missed:
            cause = "it is too slow, or too small for blocks of this size"
            todo = "Check its capacity and throughput (docs/tiers.md)."
        elif any(last_hour[f"{health.name}: errors"] >= ERRORS_IN_A_ROW for health in tier.health):
            cause, todo = "writes were paused after errors", "Look for the cause in the agent's log."
        elif name == DISK:
            cause, todo = "the daily write limit was reached", "Raise disk.write_max_per_day."
        else:
            cause = "writes were paused until the leader's next listing renewed this node's write allowance"
            todo = "Raise shared.capacity: the allowance is a share of the free space (docs/tiers.md)."
        text = f"{missed} blocks were not written to {name} in the last hour, and {written} were: {cause}"
        is_loss = missed > written and not evictions_are_harmless(last_hour)
        level = WARNING if is_loss else NOTE
        yield Finding("tier-not-written", level, text, todo)
