"""The README's plot of sessions shows each system's most reliable figure."""

import re

from scripts.capacity_bars import capacity_bars


def row(system, sessions, runs):
    spread = {"lowest": sessions, "highest": sessions, "relation": "="}
    return {"capacity_in": "capacity-host", "system": system, "sessions": sessions, "runs": runs, **spread}


def figures(*rows):
    return re.findall(r">(\d+)</text>", capacity_bars(rows))


def test_three_seeds_count_instead_of_a_higher_single_run():
    assert figures(row("mooncake", 22, runs=3), row("mooncake", 25, runs=1)) == ["22"]


def test_a_rival_is_shown_with_its_best_policy():
    assert figures(row("offload+sticky", 36, runs=3), row("offload", 39, runs=1)) == ["39"]


def test_plain_vllm_has_its_figure_in_every_panel():
    assert figures(row("vllm", 25, runs=3)) == ["25", "25", "25"]
