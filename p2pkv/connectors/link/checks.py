"""The building blocks of the connectors' startup checks.

vLLM changes faster than p2pkv is released, so a connector tests its assumptions about vLLM in the running engine. If a
check fails, the engine serves without sharing. A connector's invalid option is different: it stops the engine.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from p2pkv.errors import P2PKVError


class CheckFailed(P2PKVError):
    """Raised when vLLM or the device does not behave as a connector assumes. The caller must continue without sharing.

    Args:
        check: the check's name, which becomes a metric label.
        detail: what the check observed.
    """

    def __init__(self, check: str, detail: str) -> None:
        super().__init__(f"the check {check} failed: {detail}")
        self.check, self.detail = check, detail

    def __reduce__(self) -> tuple[type[CheckFailed], tuple[str, str]]:
        return CheckFailed, (self.check, self.detail)  # workers return their failures to the scheduler


@contextlib.contextmanager
def checking(check: str) -> Iterator[None]:
    """Raise :class:`CheckFailed` in place of any exception of the block that is not one of p2pkv's own errors."""
    try:
        yield
    except P2PKVError:
        raise
    except Exception as error:  # a changed vLLM may raise any type
        raise CheckFailed(check, f"{type(error).__name__}: {error}") from error
