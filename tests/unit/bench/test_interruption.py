"""Tests that a benchmark cleans up when its terminal closes."""

from __future__ import annotations

import contextlib
import signal

import pytest

from p2pkv.cli.measuring import interruptible


@pytest.mark.parametrize("nohup", [False, True])
def test_only_the_first_sighup_interrupts_a_benchmark(nohup: bool) -> None:
    before, survived = signal.signal(signal.SIGHUP, signal.SIG_IGN if nohup else lambda *_: None), []
    try:
        with interruptible():
            for number in (1, 2):
                with contextlib.suppress(KeyboardInterrupt):
                    signal.raise_signal(signal.SIGHUP)
                    survived.append(number)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert survived == ([1, 2] if nohup else [2])
