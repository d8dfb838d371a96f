"""Tests for ``p2pkv sim-cache``: trace parsing, hit counting and the optimal policy."""

from __future__ import annotations

import gzip
import json
import random
import re
from collections.abc import Sequence
from itertools import combinations
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv import cli
from p2pkv.bench.sim import cache as bench
from p2pkv.bench.trace import Request, read
from p2pkv.cli.sim_cache import parse_node_counts, parse_policies, parse_sizes
from p2pkv.errors import InvalidArgument
from p2pkv.store.eviction.lru import Lru
from p2pkv.store.eviction.policy import POLICIES, Key, policy_class


def talks(seed: int = 1, requests: int = 800) -> list[Request]:
    """Generate conversations that share a system prompt, mixed with documents that are requested only once."""
    rng, now, chains, requested = random.Random(seed), 0.0, [[0]], list[Request]()
    for number in range(requests):
        now += rng.expovariate(1.0)
        talk = chains.pop(rng.randrange(max(0, len(chains) - 12), len(chains))) if rng.random() < 0.6 else [0]
        first = 1_000 * (number + 1)
        chain = talk + list(range(first, first + rng.choice([1, 3, 30])))
        requested.append(Request(now, list(chain)))
        chains = [*chains, chain]
    return requested


def quiet(_: int) -> None:
    pass


def optimum(trace: Sequence[Request], size: int, first: int = 0) -> int:
    return bench.best_hits(trace, bench.next_uses(trace), size, first, quiet)


@pytest.mark.parametrize("name", POLICIES)
@pytest.mark.parametrize("size", [5, 50, 500, 100_000])
def test_no_policy_beats_the_optimum(name: str, size: int) -> None:
    trace = talks()
    for first in (0, len(trace) // 2):
        found = bench.hits(trace, policy_class(name)(size), size, first, quiet)
        assert found <= optimum(trace, size, first)
        if size == 100_000:
            assert found == optimum(trace, size, first)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(st.integers(0, 1), min_size=1, max_size=3), min_size=1, max_size=7), st.integers(0, 3))
def test_optimum_matches_exhaustive_search(paths: list[list[int]], size: int) -> None:
    trace = [
        Request(0.0, [int("1" + "".join(map(str, path[: end + 1]))) for end in range(len(path))]) for path in paths
    ]
    for first in (0, len(trace) // 2):
        best: dict[frozenset[Key], int] = {frozenset(): 0}
        for number, (_, chain, *_) in enumerate(trace):
            later: dict[frozenset[Key], int] = {}
            for cached, hits in best.items():
                hits += bench.prefix(chain, cached) if number >= first else 0
                held = cached | set(chain)
                for kept in combinations(sorted(held), min(size, len(held))):
                    later[frozenset(kept)] = max(hits, later.get(frozenset(kept), 0))
            best = later
        assert optimum(trace, size, first) == max(best.values())


def test_only_blocks_before_the_first_gap_are_hits() -> None:
    trace = [Request(0.0, [1, 2, 3]), Request(1.0, [1, 2, 4]), Request(2.0, [1, 2, 3])]
    assert bench.hits(trace, Lru(3), 3, 0, quiet) == 4
    assert bench.hits(trace, Lru(3), 3, 2, quiet) == 2
    assert optimum(trace, 3) == 5


def write(path: Path, lines: Sequence[str]) -> Path:
    text = "\n".join(lines).encode() + b"\n"
    path.write_bytes(gzip.compress(text) if path.suffix == ".gz" else text)
    return path


@pytest.mark.parametrize("name", ["trace.jsonl", "trace.jsonl.gz"])
def test_trace_is_sorted_by_time(tmp_path: Path, name: str) -> None:
    lines = ['{"timestamp": 2000, "input_length": 9, "hash_ids": [1, 2]}', "", '{"timestamp": 500, "hash_ids": ["a"]}']
    lines.append('{"timestamp": 1, "hash_ids": []}')
    assert read(write(tmp_path / name, lines)) == [Request(0.5, [2]), Request(2.0, [0, 1], prompt_tokens=9)]


@pytest.mark.parametrize(
    "line",
    [
        "not JSON",
        '{"timestamp": 1',
        '{"hash_ids": [1]}',
        '{"timestamp": "soon", "hash_ids": [1]}',
        '{"timestamp": 1, "hash_ids": [1.5]}',
        '{"timestamp": 1, "hash_ids": [8, 7]}',
        '{"timestamp": 1, "hash_ids": [9, 9]}',
        "[1, 2]",
    ],
)
def test_invalid_trace_line_is_reported(tmp_path: Path, line: str) -> None:
    path = write(tmp_path / "trace.jsonl", ['{"timestamp": 0, "hash_ids": [7, 8]}', line])
    with pytest.raises(InvalidArgument, match="line 2 ") as refused:
        read(path)
    assert refused.value.hint and refused.value.context["path"] == path


def test_unreadable_trace_is_reported(tmp_path: Path) -> None:
    whole = write(tmp_path / "whole.gz", ['{"timestamp": 0, "hash_ids": [7, 8]}'] * 50).read_bytes()
    (tmp_path / "cut.gz").write_bytes(whole[:-12])
    (tmp_path / "empty").write_bytes(b"")
    for name in ("cut.gz", "empty", "missing", "."):
        with pytest.raises(InvalidArgument):
            read(tmp_path / name)


def test_sizes_are_shares_or_blocks() -> None:
    assert parse_sizes("10%, 7,0.01%,0.5%,7", 1_000) == [1, 5, 7, 100]
    for wrong in ("", "0", "-1%", "101%", "2000", "nan%", "ten", "5%5", "1,,2"):
        with pytest.raises(InvalidArgument):
            parse_sizes(wrong, 1_000)


@pytest.mark.parametrize("where", [[], ["--store"]])
def test_cli_prints_and_plots_every_size(tmp_path: Path, capsys: pytest.CaptureFixture[str], where: list[str]) -> None:
    lines = [json.dumps({"timestamp": 1e3 * at_s, "hash_ids": chain}) for at_s, chain, *_ in talks(requests=300)]
    trace, plot = write(tmp_path / "trace.jsonl.gz", lines), tmp_path / "plot.svg"
    with pytest.raises(SystemExit) as ended:
        cli.main(["sim-cache", "--trace", str(trace), "--sizes", "5%,100", "--plot", str(plot), "--json", *where])
    assert not ended.value.code
    report = json.loads(capsys.readouterr().out)
    assert report["rows"][0]["blocks"] == 100
    assert all(list(row["hit_percent"]) == ["lru", "s3-fifo", "ours", "optimum", "endless"] for row in report["rows"])
    assert plot.read_text().count("<polyline") == len(POLICIES) + 2


@pytest.mark.parametrize(
    "command",
    [
        "sim-cache --trace TRACE --sizes 5%",
        "sim-cache --trace TRACE --sizes 5% --policy lru,ours",
        "sim-cache --trace TRACE --sizes 5% --policy reuse --json",
        "sim-cache --trace TRACE --policy unknown",
        "sim-cache --help",
        "agent --show-config",
        "agent --show-config --set store.eviction=ours",
        "agent --show-config --set store.eviction=unknown",
    ],
)
def test_output_has_no_internal_names(tmp_path: Path, capsys: pytest.CaptureFixture[str], command: str) -> None:
    lines = [json.dumps({"timestamp": 1e3 * at_s, "hash_ids": chain}) for at_s, chain, *_ in talks(requests=100)]
    trace = str(write(tmp_path / "trace.jsonl", lines))
    with pytest.raises(SystemExit):
        cli.main([trace if word == "TRACE" else word for word in command.split()])
    text = "".join(capsys.readouterr())
    assert "reuse" in text and not re.search(r"\bours\b|sim_cache\.", text)


def test_more_nodes_hit_more(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    lines = [json.dumps({"timestamp": 1e3 * at_s, "hash_ids": chain}) for at_s, chain, *_ in talks(requests=300)]
    trace = write(tmp_path / "trace.jsonl", lines)
    with pytest.raises(SystemExit) as ended:
        cli.main(["sim-cache", "--trace", str(trace), "--sizes", "5%", "--nodes", "4, 1", "--json"])
    assert not ended.value.code
    [row] = json.loads(capsys.readouterr().out)["rows"]
    assert list(row["hit_percent"]) == ["1 node", "4 nodes"]
    assert row["hit_percent"]["1 node"] < row["hit_percent"]["4 nodes"]


@pytest.mark.parametrize("wrong", ["0", "257", "four", "-1", "1.5"])
def test_bad_node_counts_are_rejected(wrong: str) -> None:
    with pytest.raises(InvalidArgument, match="--nodes"):
        parse_node_counts(wrong)


class Lazy(Lru):
    """Evicts nothing."""

    def evict(self, count: int, now: float) -> list[Key]:
        return []


def test_policy_that_evicts_nothing_is_reported() -> None:
    with pytest.raises(InvalidArgument, match="Lazy"):
        bench.hits(talks(requests=50), Lazy(5), 5, 0, quiet)
    with pytest.raises(InvalidArgument):
        parse_policies(" , ")
