"""States the demo's result in plain words."""

from __future__ import annotations

import statistics
from typing import Final

from p2pkv_benchmarks.demo.report import DemoReport, first_tokens

FAILURES: Final = {
    "demo.tokens_differ": "The output differed for {value:.0f} of {prompts} prompts. Please report this as a bug.",
    "demo.pulled_share_of_full_blocks": "A replica fetched only {value:.0%} of a prefix, and needed {limit:.0%}.",
    "demo.ttft_pulled_over_recomputed": (
        "A fetch took {value:.0%} of a recompute's TTFT, and may take {limit:.0%}. Try again on an idle machine."
    ),
    "demo.other_transport_than_asked": "The agents used {transport} instead of the requested transport.",
    "demo.warmed_share_of_full_blocks": "The new node had only {value:.0%} of a prefix, and needed {limit:.0%}.",
    "demo.warmed_asked_peers_for": "The new node still fetched {value:,.0f} bytes after its warm-up.",
}
"""What it means if a target is missed, by the target's ID."""

NEXT_STEPS: Final = """\
Next:
  Run the same commands yourself    README.md, "Quick start"
  See whether your fleet gains      docs/guide/planning.md
  Install it                        docs/guide/hosts.md or docs/guide/kubernetes.md"""


def conclusion(outcome: DemoReport) -> str:
    """Return what the demo has shown and what to do next, or else why it has failed."""
    if not outcome.ok:
        return "\n".join(["The demo FAILED. The processes' logs are above the table.", *_failures(outcome)])
    pulled = [run for run in outcome.runs if run.how == "pulled" and run.replica == "B"]
    fetched_tokens = min(run.from_peer_tokens for run in pulled)
    pulled_s = statistics.median(run.ttft_s for run in pulled)
    recomputed_s = statistics.median(run.ttft_s for run in outcome.runs if run.how == "recomputed")
    if pulled_s < recomputed_s:
        gain = f"{recomputed_s / pulled_s:.3g} times as fast."
    else:
        gain = "no faster, because this model is small. Pass a larger one with --model."
    return (
        f"Replica B fetched the KV of {fetched_tokens:,} of {outcome.prompt_tokens:,} prompt tokens from replica A.\n"
        f"Its first token came in {pulled_s:.2f} s instead of {recomputed_s:.2f} s: {gain}\n"
        "Its output was equal to the recomputed output, token for token.\n"
        "The gain in a fleet depends on its model, GPUs and network; see docs/performance.md.\n\n"
        f"{NEXT_STEPS}"
    )


def _failures(outcome: DemoReport) -> list[str]:
    facts = {"prompts": len(first_tokens(outcome.runs)), "transport": outcome.transport}
    missed = [target for target in outcome.promises if not target.ok]
    return [FAILURES[target.id].format(value=target.value, limit=target.limit, **facts) for target in missed]
