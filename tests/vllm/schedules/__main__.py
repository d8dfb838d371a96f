"""Run given seeds, or new ones for some time. Exits with status 1 if one has failed."""

from __future__ import annotations

import argparse
import itertools
import os
import random
import sys
import time
import traceback
import warnings
from collections import Counter

# Set before anything imports vLLM. The scenarios provoke its warnings and p2pkv's all the time.
os.environ.setdefault("VLLM_LOGGING_LEVEL", "CRITICAL")
warnings.simplefilter("ignore")


def main() -> int:
    """Run the seeds that the command line selects, and print their statistics."""
    import tests.vllm.conftest  # noqa: F401 (configures vLLM)
    from tests.vllm.schedules.cell import Cell
    from tests.vllm.schedules.generate import has_partial_hits, has_shortage
    from tests.vllm.schedules.search import SHRINK_S, SeedFailed, check_seed

    parser = argparse.ArgumentParser(prog="python -m tests.vllm.schedules", description=__doc__)
    parser.add_argument("--seed", type=int, nargs="+", help="run these seeds")
    parser.add_argument("--minutes", type=float, default=1.0, help="otherwise, run consecutive seeds for this long")
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="the first of them; default: random")
    parser.add_argument("--shrink-seconds", type=float, default=SHRINK_S, help="the time to shrink each failure")
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    parser.add_argument("--late-saves", action="store_true", help="skip the seeds in which memory is always ample")
    parser.add_argument("--partial-hits", action="store_true", help="skip the seeds whose hits are whole blocks")
    options = parser.parse_args()

    counts, started = Counter[str](), time.monotonic()
    new = itertools.takewhile(
        lambda _: time.monotonic() < started + 60 * options.minutes, itertools.count(options.first)
    )
    if options.late_saves:
        new = filter(has_shortage, new)
    if options.partial_hits:
        new = filter(has_partial_hits, new)
    print(f"first seed: {options.seed[0] if options.seed else options.first}", flush=True)
    with Cell() as cell:
        for seed in options.seed or new:
            counts["seeds"] += 1
            began_s = time.monotonic() - started
            try:
                counts += check_seed(cell, seed, options.shrink_seconds)
            except SeedFailed as failure:
                counts["failures"] += 1
                traceback.print_exception(failure.__cause__, limit=-5, file=sys.stdout)
                print(f"After {began_s:.0f} s, {failure}\n", flush=True)
                if not options.keep_going:
                    break
    print(f"in {time.monotonic() - started:.0f} s:", *(f"{n:>10,} {name}" for name, n in counts.items()), sep="\n")
    return 1 if counts["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
