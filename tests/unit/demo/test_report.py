"""Tests for the demo's targets: each can fail independently, and the table shows the verdict."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from p2pkv.demo.report import PromptRun, table
from p2pkv.demo.run import make_report

PREFIX_TOKENS = 4096


def run(how: str, **changes: Any) -> PromptRun:
    fields: dict[str, Any] = {
        "prompt": 0, "how": how, "replica": "B", "ttft_s": 10.0, "cached_tokens": 0, "from_local_tokens": 0,
        "from_peer_tokens": 0, "bytes_moved": 0, "pull_s": 0.0, "tokens": [1, 2, 3],
    }  # fmt: skip
    return PromptRun(**(fields | changes))


@dataclass
class Case:
    """Changes to a pulled run, and the target that they fail (empty for none)."""

    changes: dict[str, Any]
    broken: str = ""


@pytest.mark.parametrize(
    "case",
    [
        Case({}),
        Case({"tokens": [1, 2, 4]}, "demo.tokens_differ"),
        Case({"from_peer_tokens": 3840}, "demo.pulled_share_of_full_blocks"),
        Case({"ttft_s": 3.6}, "demo.ttft_pulled_over_recomputed"),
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
    shown = table(outcome)
    assert ("FAIL" in shown, "DIFFER" in shown) == (bool(case.broken), "tokens" in case.changes)


def test_unexpected_transport_fails_a_target() -> None:
    runs = [run("recomputed"), run("pulled", ttft_s=0.1, from_peer_tokens=PREFIX_TOKENS)]
    assert make_report(runs, PREFIX_TOKENS, asked="tcp", used="tcp").ok
    assert not make_report(runs, PREFIX_TOKENS, asked="nixl", used="tcp").ok


def test_empty_demo_fails_and_encodes_as_json() -> None:
    outcome = make_report([], PREFIX_TOKENS, asked="auto", used="none")
    assert not outcome.ok
    assert msgspec.json.decode(msgspec.json.encode(outcome))["runs"] == []
