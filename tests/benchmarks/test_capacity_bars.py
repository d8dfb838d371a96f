"""The README's plot of sessions shows each rival at its best, and each model apart."""

import re

import pytest

from scripts.capacity_bars import capacity_bars


def row(system, sessions, layout="dense", gpus=2, **fields):
    return {
        "capacity_in": "capacity-host",
        "fleet": f"{layout}, {gpus} replicas",
        "system": system,
        "relation": "=",
        "sessions": sessions,
        "sessions_per_gpu": sessions / gpus,
        "low": None,
        "high": None,
        "objective": "2 s, 20 tokens/s",
        **fields,
    }


def figures(*rows):
    return re.findall(r">(≥?\d+)</text>", capacity_bars(rows))


def test_a_rival_is_shown_with_its_best_policy():
    assert figures(row("offload+sticky", 36), row("offload", 39), row("offload+admission", 31)) == ["39"]


def test_lazy_offloading_counts_as_offloading():
    assert figures(row("lazy-offload", 41), row("offload", 39)) == ["41"]


def test_each_model_has_its_own_bars():
    assert figures(row("mooncake", 60, "state"), row("mooncake", 50, "window"), row("mooncake", 40)) == [
        "40",
        "50",
        "60",
    ]


def test_a_bound_is_not_shown_as_a_capacity():
    assert figures(row("p2pkv-router", 92, relation=">=")) == ["≥92"]


def test_only_a_capacity_with_an_interval_has_whiskers():
    assert capacity_bars([row("mooncake", 40, low=38, high=42), row("offload", 39)]).count("<path") == 1


def test_the_title_names_the_measured_fleet_and_its_whole_objective():
    svg = capacity_bars([row("mooncake", 40, gpus=3)])
    assert "3 simulated GPUs" in svg
    assert "within 2 s, and then at least 20 tokens/s." in svg


def test_fleets_of_different_sizes_are_rejected():
    with pytest.raises(ValueError, match="cannot share a plot"):
        capacity_bars([row("mooncake", 40, gpus=3), row("p2pkv-router", 50, gpus=2)])
