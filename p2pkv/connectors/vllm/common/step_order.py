"""Lets a connector act in a worker before a step overwrites any page.

Up to vLLM 0.35, the V2 model runner zeroes and copies a step's new pages before it calls the connector.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiKVConnectorMetadata

from p2pkv.connectors.link.checks import CheckFailed, checking

T = TypeVar("T")


def call_before_steps(worker: Any, kind: type[T], call: Callable[[T], None]) -> bool:
    """Make a worker's model runner pass each step's connector metadata of one kind to ``call`` before it zeroes or
    copies any page.

    Returns False, and patches nothing, if the runner calls the connector's ``handle_preemptions`` that early.

    Raises:
        CheckFailed: the runner or ``MultiConnector`` has an unknown interface.
    """
    with checking("step_order"):
        runner = worker.model_runner
        if hasattr(getattr(runner, "kv_connector", None), "handle_preemptions"):  # the GPU runner of vLLM 0.36
            return False
        execute_model = runner.execute_model
        if list(_parts_of(MultiKVConnectorMetadata(("probe",)), str)) != ["probe"]:
            raise CheckFailed("step_order", "the connector cannot find its metadata inside that of a MultiConnector")

    @functools.wraps(execute_model)
    def call_and_execute(scheduler_output: Any, *arguments: Any, **named: Any) -> Any:
        for part in _parts_of(scheduler_output.kv_connector_metadata, kind):
            call(part)
        return execute_model(scheduler_output, *arguments, **named)

    runner.execute_model = call_and_execute
    return True


def worker_connectors() -> list[Any]:
    """Return this worker's connector, followed by its descendants if it is a ``MultiConnector``."""
    found = [get_kv_transfer_group()]
    for connector in found:
        found += getattr(connector, "sub_connectors", ())
    return found


def _parts_of(metadata: object, kind: type[T]) -> Iterator[T]:
    if isinstance(metadata, kind):
        yield metadata
    elif isinstance(metadata, MultiKVConnectorMetadata):
        for child in metadata.metadata:
            yield from _parts_of(child, kind)
