"""Tests for the demo's targets: each can fail independently, and the conclusion says so in words."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from p2pkv_benchmarks.demo.conclusion import conclusion
from p2pkv_benchmarks.demo.report import PromptRun, table
from p2pkv_benchmarks.demo.run import make_report

PREFIX_TOKENS = 4096


def run(how: str, **changes: Any) -> PromptRun:
    fields: dict[str, Any] = {
        "prompt": 0, "how": how, "replica": "B", "ttft_s": 10.0, "cached_tokens": 0, "from_local_tokens": 0,
        "from_peer_tokens": 0, "bytes_moved": 0, "pull_s": 0.0, "tokens": [1, 2, 3],
    }  # fmt: skip
    return PromptRun(**(fields | changes))


@dataclass
class Case:
    """Changes to a pulled run, and the target that they fail (empty for none), and a part of the conclusion."""

    changes: dict[str, Any]
    broken: str
    words: str


@pytest.mark.parametrize(
    "case",
    [
        Case({}, "", "in 0.50 s instead of 10.00 s: 20 times as fast."),
        Case({"tokens": [1, 2, 4]}, "demo.tokens_differ", "The output differed for 1 of 2 prompts."),
        Case({"from_peer_tokens": 3840}, "demo.pulled_share_of_full_blocks", "fetched only 94% of a prefix"),
        Case({"ttft_s": 3.6}, "demo.ttft_pulled_over_recomputed", "36% of a recompute's TTFT"),
    ],
)
def test_one_bad_run_fails_a_target(case: Case) -> None:
    good = {"ttft_s": 0.5, "from_peer_tokens": PREFIX_TOKENS, "bytes_moved": 64 << 20, "pull_s": 0.2}
    runs = [run("cold", replica="A"), run("recomputed"), run("pulled", **good)]
    runs += [msgspec.structs.replace(each, prompt=1) for each in runs]
    runs[-1] = msgspec.structs.replace(runs[-1], **case.changes)
    outcome = make_report(runs, PREFIX_TOKENS, asked="auto", used="tcp")
    assert [target.id for target in outcome.promises if not target.ok] == ([case.broken] if case.broken else [])
    assert outcome.ok is not bool(case.broken)
    assert ("DIFFER" in table(outcome)) == ("tokens" in case.changes)
    words = conclusion(outcome)
    assert case.words in words
    assert ("FAILED" in words) == bool(case.broken)
    assert ("output was equal" in words) == (not case.broken)


def test_unexpected_transport_fails_a_target() -> None:
    runs = [run("recomputed"), run("pulled", ttft_s=0.1, from_peer_tokens=PREFIX_TOKENS)]
    assert make_report(runs, PREFIX_TOKENS, asked="tcp", used="tcp").ok
    outcome = make_report(runs, PREFIX_TOKENS, asked="nixl", used="tcp")
    assert not outcome.ok
    assert "used tcp instead of" in conclusion(outcome)


def test_conclusion_explains_each_failed_target_of_a_new_node() -> None:
    runs = [run("recomputed"), run("pulled", ttft_s=0.1, from_peer_tokens=PREFIX_TOKENS)]
    runs.append(run("warmed", replica="C", from_local_tokens=PREFIX_TOKENS // 2, bytes_moved=4096))
    words = conclusion(make_report(runs, PREFIX_TOKENS, asked="auto", used="tcp"))
    assert "only 50% of a prefix" in words
    assert "4,096 bytes" in words


def test_conclusion_claims_no_gain_where_recomputing_is_faster() -> None:
    runs = [run("recomputed", ttft_s=0.02), run("pulled", ttft_s=0.05, from_peer_tokens=PREFIX_TOKENS)]
    words = conclusion(make_report(runs, PREFIX_TOKENS, asked="auto", used="tcp", judge_ttft=False))
    assert "no faster" in words
    assert "times as fast" not in words


def test_empty_demo_fails_and_encodes_as_json() -> None:
    outcome = make_report([], PREFIX_TOKENS, asked="auto", used="none")
    assert not outcome.ok
    assert msgspec.json.decode(msgspec.json.encode(outcome))["runs"] == []
