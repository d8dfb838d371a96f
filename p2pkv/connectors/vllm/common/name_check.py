"""The startup check that vLLM still defines the names in :mod:`.private_names`.

It reads vLLM's source, because many of the names cannot be inspected when a connector starts: they are local variables,
belong to other processes, or are attributes that the scheduler sets later.
"""

from __future__ import annotations

from collections.abc import Iterator

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.private_names import BY_NAME, TABLE, Connector, Reliance
from p2pkv.connectors.vllm.common.source_names import undefined
from p2pkv.connectors.vllm.common.versions import IS_DEVELOPMENT_BUILD, RELEASE


def check_private_names(connector: Connector) -> None:
    """Check that vLLM has the names whose absence a connector would not notice otherwise.

    Raises:
        CheckFailed: a name is missing.
    """
    for reliance in TABLE:
        if reliance.check != BY_NAME or reliance.only not in (None, connector):
            continue
        with checking(BY_NAME):
            missing = ", ".join(missing_names(reliance))
        if missing:
            raise CheckFailed(BY_NAME, f"vLLM has no {missing}, which p2pkv needs to {reliance.reason}")


def missing_names(reliance: Reliance) -> Iterator[str]:
    """Yield the names that this release of vLLM should define, but does not."""
    for expected in reliance.names:
        may_be_removed = IS_DEVELOPMENT_BUILD and expected.until == RELEASE
        if expected.apply_to(RELEASE) and not may_be_removed:
            yield from undefined(expected)
