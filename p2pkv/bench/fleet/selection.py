"""Chooses the scenarios of one command."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.bench.fleet import scenarios
from p2pkv.bench.fleet.capacity import regimes
from p2pkv.bench.fleet.capacity.regimes import Regime
from p2pkv.bench.fleet.scenarios import Hardware, Scenario
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.errors import InvalidArgument

ONLY_BY_NAME: Final = frozenset({"no-hits", "two-routers", "join", "tight-memory", "large-blocks"})
"""Scenarios that add too little to the others to be worth their time."""


class Selection(NamedTuple):
    """The scenarios with a fixed load, and those of capacity. ``order`` has all names of the first kind."""

    scenarios: list[Scenario]
    regimes: list[Regime]
    order: list[str]

    def unused_options(self, *, paced: bool) -> list[str]:
        """Return the command's options that do not affect these scenarios."""
        has_tight_memory = any(scenario.hardware is Hardware.TIGHT_MEMORY for scenario in self.scenarios)
        is_used = {
            "concurrency": bool(self.scenarios),
            "output_tokens": bool(self.scenarios),
            "working_set": has_tight_memory,
            "decode_speed": bool(self.regimes),
            "replicas": paced or bool(self.scenarios),
            "connector": paced,
            "changes": paced,
        }
        return [name for name, used in is_used.items() if not used]


def select(
    names: Sequence[str],
    shape: Shape,
    available: Sequence[Regime],
    *,
    paced: bool,
    changes: bool,
    quick: bool,
    is_default_fleet: bool = True,
) -> Selection:
    """Return the named scenarios, or the default ones. Other fleets than the default one have only those of capacity.

    Args:
        available: the capacity scenarios that the systems can run.

    Raises:
        InvalidArgument: a trace cannot be read, or a scenario is not available.
    """
    known = scenarios.available(shape)
    if paced:
        fixed = [scenario for scenario in known if changes or not scenario.change]
    else:
        fixed = [scenario for scenario in known if not scenario.needs_deployment]
    swept = [regime for regime in available if changes or not regime.disruption]
    if not names and not is_default_fleet:
        names = [regimes.COUNTS_NAME if quick else regimes.ALL]
    elif not names and quick:
        names = [known[0].name if shape.traces else "steady"]
    elif not names:
        names = [scenario.name for scenario in fixed if scenario.name not in ONLY_BY_NAME]
        # A sweep would overload the user's engines unasked. Not every trace has sessions and outputs, and sizes that
        # suit the fixed loads can leave a sweep's nodes too little memory to start.
        has_default_sizes = shape.prompt_tokens == Shape.prompt_tokens and shape.cache_tokens == Shape.cache_tokens
        if paced and has_default_sizes and not shape.traces:
            names.append(regimes.ALL)
    capacity_names = sorted({regimes.ALL, *(regime.name for regime in swept)})
    chosen = scenarios.choose(fixed, names, capacity_names)
    if not is_default_fleet:
        # A trace's scenario has the name of its file, which may also be that of a capacity scenario.
        chosen = [scenario for scenario in chosen if scenario.name not in capacity_names]
    if chosen and not is_default_fleet:
        raise InvalidArgument(
            "--layout, --hosts-per-replica and --replicas 1 work only in the capacity and counts scenarios",
            scenario=chosen[0].name,
            hint=f"Choose from: {', '.join(capacity_names)}.",
        )
    in_all = [regime.name for regime in swept if regimes.ALL in names and not regime.counts]
    chosen_regimes = [regime for regime in swept if regime.name in (*names, *in_all)]
    return Selection(chosen, chosen_regimes, [scenario.name for scenario in known])
