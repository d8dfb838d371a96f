"""Tests of which engines a request is retried at, for each outcome."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from p2pkv.scheduler.engines.endpoint import Endpoint, ServedModel
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.predict import NO_MATCH, predict
from p2pkv.scheduler.server.retry import BROKEN, NOT_SENT, Retries, error_in_stream


def reached(outcome: int, models: Sequence[str] = "mmmmmm", *, stateful: bool = False) -> list[int]:
    """Return the engines that are tried if all give the same outcome. ``models`` has one letter per engine."""
    engines = [Endpoint(f"http://engine:{port}") for port in range(len(models))]
    for engine, model in zip(engines, models, strict=True):
        engine.models = {model: ServedModel(model)}
    retries, tried = Retries(predict(engines, Request("m", 1), NO_MATCH), stateful=stateful), [0]
    while (following := retries.after(outcome)) is not None:
        tried.append(engines.index(following.endpoint))
    return tried


@pytest.mark.parametrize(
    ("outcome", "engines"), [(200, 1), (400, 1), (401, 1), (500, 2), (404, 3), (429, 3), (BROKEN, 3), (NOT_SENT, 6)]
)
def test_attempts_are_bounded_by_what_the_outcome_means(outcome: int, engines: int) -> None:
    assert reached(outcome) == list(range(engines))


def test_a_404_is_retried_at_one_engine_of_every_model() -> None:
    assert reached(404, "aabbccdd") == [0, 2, 4, 6]


def test_a_stored_response_is_looked_for_at_every_engine() -> None:
    assert reached(404, stateful=True) == list(range(6))


@pytest.mark.parametrize(("outcome", "tried"), [(BROKEN, [0, 0]), (503, [0]), (NOT_SENT, [0])])
def test_an_only_engine_is_tried_again_only_after_a_broken_connection(outcome: int, tried: list[int]) -> None:
    assert reached(outcome, "m") == tried


def test_a_404_is_retried_at_every_engine_whose_model_is_unknown() -> None:
    assert reached(404, [""] * 6) == list(range(6))


@pytest.mark.parametrize(("code", "status"), [(b"503", 503), (b"null", None)])
def test_sglang_abort_is_an_error_only_with_a_status(code: bytes, status: int | None) -> None:
    event = b'data: {"text":"","meta_info":{"finish_reason":{"type":"abort","status_code":%s}}}\n\n' % code
    assert error_in_stream(event) == status
