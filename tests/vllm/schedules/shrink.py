"""Shortens a failing scenario, by removing operations and by restoring the defaults of their fields and of settings."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from msgspec import NODEFAULT
from msgspec.structs import fields, replace

from tests.vllm.schedules.scenario import Scenario


def shrink(scenario: Scenario, fails: Callable[[Scenario], bool], has_time: Callable[[], bool]) -> Scenario:
    """Return a scenario for which ``fails`` holds, and which is as simple as ``has_time`` allows."""

    def accept(candidate: Scenario) -> bool:
        nonlocal scenario
        if accepted := has_time() and fails(candidate):
            scenario = candidate
        return accepted

    before = None
    while scenario != before:
        before, size = scenario, len(scenario.operations)
        while size := size // 2:
            for end in range(len(scenario.operations), 0, -size):
                kept = scenario.operations[: max(0, end - size)] + scenario.operations[end:]
                accept(replace(scenario, operations=kept))
        for change in _defaults(scenario.settings):
            if "nodes" not in change or all(getattr(each, "replica", 0) < 2 for each in scenario.operations):
                accept(replace(scenario, settings=replace(scenario.settings, **change)))
        for at in range(len(scenario.operations)):
            for change in _defaults(scenario.operations[at]):
                operations = list(scenario.operations)
                operations[at] = replace(operations[at], **change)
                accept(replace(scenario, operations=operations))
    return scenario


def _defaults(value: Any) -> Iterator[dict[str, Any]]:
    """Yield each change that restores the default of one field."""
    for field in fields(value):
        if field.default is not NODEFAULT and getattr(value, field.name) != field.default:
            yield {field.name: field.default}
