"""``p2pkv sim-cache``: compare eviction policies on a request trace (:mod:`p2pkv.bench.sim.cache`)."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from p2pkv.bench import trace as traces
from p2pkv.bench.progress import Progress
from p2pkv.bench.sim import cache as bench
from p2pkv.bench.sim import pool
from p2pkv.bench.sim.cache_plot import svg
from p2pkv.cli.measuring import Check, Json, finish
from p2pkv.cli.output import check_writable
from p2pkv.errors import InvalidArgument
from p2pkv.store.eviction.policy import ALIASES, POLICIES, Policy, policy_class


def sim_cache(
    trace: Annotated[Path, typer.Option(help="Request trace in JSON Lines format, optionally gzipped.")],
    policy: Annotated[
        str, typer.Option(help="all, or a comma-separated list of lru, s3-fifo, reuse or module:Class.")
    ] = "all",
    sizes: Annotated[
        str, typer.Option(help="Cache sizes, as block counts or percentages of the trace's distinct blocks.")
    ] = "1%,2%,5%,10%",
    store: Annotated[
        bool, typer.Option("--store", help="Run the policies on the agent's real store, which falls back to LRU.")
    ] = False,
    nodes: Annotated[
        str,
        typer.Option(
            help="Compare cells of these numbers of nodes, such as 1,4,8. Each size is then that of one node."
        ),
    ] = "",
    plot: Annotated[Path | None, typer.Option(help="Write an SVG plot of hit rate by cache size.")] = None,
    json: Json = False,
    check: Check = False,
) -> None:
    """Replay a request trace with several eviction policies, and compare their hit rates with those of the optimal
    policy and of an unbounded cache.
    """
    policies, node_counts = parse_policies(policy), parse_node_counts(nodes)
    if node_counts and policy != "all" and list(policies) not in (["lru"], ["reuse"]):
        raise InvalidArgument("--nodes simulates one policy, lru or reuse", hint="Leave out --policy for lru.")
    check_writable(plot, "--plot")
    progress = Progress()
    requests = traces.read(trace)
    distinct = bench.distinct_blocks(requests)
    progress.say(f"{len(requests)} requests, {distinct} distinct blocks")
    if node_counts:
        name = "lru" if policy == "all" else next(iter(policies))
        report = pool.run(requests, node_counts, parse_sizes(sizes, distinct), name, progress)
    else:
        report = bench.run(requests, policies, parse_sizes(sizes, distinct), progress, in_store=store)
    rows = [row for row in report.rows if isinstance(row, bench.CacheRow)]
    if plot is not None:
        plot.write_text(svg(f"Hit ratio of {trace.name}", rows))
    if json:
        report = replace(report, rows=[_with_json_names(row, policy) for row in rows])
    finish(report, json=json, check=check)


def _with_json_names(row: bench.CacheRow, policy: str) -> bench.CacheRow:
    """Name the reuse policy as released JSON does: as ``--policy`` spells it, and ``ours`` by default."""
    spellings = [name for name in map(str.strip, policy.split(",")) if name in ("reuse", "ours")]
    keys = {"reuse": spellings or ["ours"]}
    hits = {key: percent for name, percent in row.hit_percent.items() for key in keys.get(name, [name])}
    return replace(row, hit_percent=hits)


def parse_policies(text: str) -> dict[str, type[Policy]]:
    """Resolve a comma-separated list of eviction policy names to classes. The module of a custom policy may be in the
    working directory.

    Raises:
        InvalidArgument: the list is empty or a policy is unknown.
    """
    names = list(POLICIES) if text == "all" else [name.strip() for name in text.split(",") if name.strip()]
    if not names:
        raise InvalidArgument("--policy is empty", hint=f"Choose from all, {', '.join(POLICIES)}.")
    if any(":" in name for name in names) and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    return {ALIASES.get(name, name): policy_class(name) for name in names}


def parse_node_counts(text: str) -> list[int]:
    """Convert a ``--nodes`` value such as ``1,4,8`` to a sorted list of unique numbers.

    Raises:
        InvalidArgument: a number is malformed or out of range.
    """
    counts = [count.strip() for count in text.split(",") if count.strip()]
    if not all(count.isdecimal() and len(count) < 20 and 1 <= int(count) <= pool.NODES_MAX for count in counts):
        raise InvalidArgument(
            f"--nodes takes numbers from 1 to {pool.NODES_MAX}", value=text, hint="For example 1,4,8."
        )
    return sorted(set(map(int, counts)))


def parse_sizes(text: str, distinct: int) -> list[int]:
    """Convert a ``--sizes`` value such as ``1%,500`` to a sorted list of unique block counts.

    Raises:
        InvalidArgument: a size is malformed or out of range.
    """
    found = set()
    for size in text.split(","):
        number, percent, rest = size.strip().partition("%")
        try:
            blocks = distinct * float(number) / 100 if percent else int(number)
            if rest or not 0 < blocks <= distinct:
                raise ValueError(size)
        except ValueError:
            hint = f"For example 1%,5%,2000: up to 100%, which is {distinct} blocks here."
            raise InvalidArgument("--sizes takes percentages or block counts", value=size, hint=hint) from None
        found.add(max(1, int(blocks)))
    return sorted(found)
