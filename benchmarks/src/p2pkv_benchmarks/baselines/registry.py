"""The baselines that ``p2pkv bench fetch --rival`` can measure, interleaved with p2pkv.

A baseline is a module in this package, which its child processes run, plus an entry in :data:`BASELINES`. Only those
processes import the third-party wheel, so nothing else in p2pkv depends on it. ``make bench-rivals`` installs the
supported versions. :mod:`p2pkv_benchmarks.baselines.child` describes the line protocol.
"""

from __future__ import annotations

import importlib.util
import shutil
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv_benchmarks.baselines import kvcr, lmcache, mooncake, peercache, vllm
from p2pkv_benchmarks.baselines.child import first_line
from p2pkv_benchmarks.baselines.pair import Baseline

HINT: Final = "Run `make rivals`, or `pip install --no-deps -r requirements/rivals.txt` in p2pkv's environment."
BASELINES: Final[Mapping[str, Baseline]] = {
    baseline.name: baseline
    for baseline in (mooncake.BASELINE, peercache.BASELINE, kvcr.BASELINE, lmcache.BASELINE, vllm.BASELINE)
}


def choose(names: Sequence[str], transports: Sequence[str]) -> list[Baseline]:
    """Look up the named baselines, and check that each can run on this host.

    Raises:
        InvalidArgument: a baseline is unknown, or its transport is not in ``transports``.
        Unavailable: a baseline is not installed, or its wheel cannot be loaded on this host.
    """
    chosen = []
    for name in dict.fromkeys(names):
        if name not in BASELINES:
            raise InvalidArgument("unknown baseline", rival=name, hint=f"Choose from {', '.join(BASELINES)}.")
        baseline = BASELINES[name]
        if not (
            importlib.util.find_spec(baseline.package)
            if baseline.python == sys.executable
            else shutil.which(baseline.python)
        ):
            raise Unavailable(
                "the baseline is not installed", rival=name, hint=baseline.hint if baseline.engine else HINT
            )
        if baseline.transport not in transports:
            hint = f"This baseline is compared with {baseline.transport}: pass --transport {baseline.transport}."
            raise InvalidArgument("the baseline's transport was not selected", rival=name, hint=hint)
        with baseline.child("probe") as child:
            first_line(name, child, baseline.hint)
        chosen.append(baseline)
    return chosen
