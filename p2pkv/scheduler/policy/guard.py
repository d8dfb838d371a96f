"""Isolates third-party routing plugins, so that a faulty one degrades routing instead of failing requests."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from p2pkv.scheduler.plugins import Candidate, MaxScore, Request

log = logging.getLogger(__name__)

REPORT_CHARS_MAX: Final = 300
"""Maximum length of the description of a plugin failure that ``p2pkv status`` shows."""


def _subset(result: Any, *arguments: Any) -> list[Any]:
    """Validate the result of ``keep`` or ``prefer``, which must come from the engines passed as the last argument."""
    offered = {id(getattr(each, "endpoint", each)) for each in arguments[-1]}
    chosen = list(result or ())
    if any(id(getattr(each, "endpoint", each)) not in offered for each in chosen):
        raise ValueError("the plugin returned an engine that was not among the candidates")
    return chosen


def _scores(result: Any, request: Request, candidates: Sequence[Candidate]) -> list[float]:
    scores = [float(each) for each in result]
    if len(scores) != len(candidates) or any(map(math.isnan, scores)):
        raise ValueError(f"expected one score for each of {len(candidates)} candidate engines")
    return scores


def _order(result: Any, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]:
    if not (order := _subset(result, candidates)) and candidates:
        raise ValueError("the plugin returned no engine")
    return order


def _headers(result: Any, *arguments: Any) -> list[tuple[str, str]]:
    return [(str(name), str(value)) for name, value in result]


_METHODS: Final[dict[str, tuple[Callable[..., Any], Callable[..., Any]]]] = {
    "keep": (_subset, lambda request, engines: engines),
    "prefer": (_subset, lambda request, candidates: candidates),
    "score": (_scores, lambda request, candidates: [0.0] * len(candidates)),
    "order": (_order, MaxScore().order),
    "picked": (lambda *_: None, lambda *_: None),
    "response_headers": (_headers, lambda *_: []),
}
"""For each plugin method: a function that validates its result, and a neutral substitute for when it fails."""


class GuardedPlugin:
    """A wrapper with the same methods as a plugin. A call that raises or returns an invalid result is ignored.

    ``failure`` describes the most recent failure, or is empty. The first failure is logged with its traceback.
    """

    def __init__(self, name: str, plugin: object) -> None:
        self.failure = ""
        self._name = name
        for method in _METHODS:
            if hasattr(plugin, method):
                setattr(self, method, partial(self._call, method, getattr(plugin, method)))

    def _call(self, method: str, function: Callable[..., Any], *arguments: Any) -> Any:
        validate, substitute = _METHODS[method]
        try:
            return validate(function(*arguments), *arguments)
        except Exception as error:  # third-party code may raise anything
            failure = f"{method}() of the policy plugin {self._name} failed, so its result was ignored: {error!a}"
            if not self.failure:
                log.exception("%s", failure)
            self.failure = failure[:REPORT_CHARS_MAX]
            return substitute(*arguments)
