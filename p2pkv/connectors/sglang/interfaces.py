"""What both connectors need to notice and report a changed SGLang. This module must import under any SGLang."""

from __future__ import annotations

import inspect
from typing import Final

from sglang.version import __version__

from p2pkv.connectors.link.checks import CheckFailed

CHECK: Final = "private_names"
INTERFACE_ERRORS: Final = (AttributeError, ImportError, TypeError)
"""The errors that a changed SGLang causes on all ranks. After any other, one rank would leave its peers waiting."""
ADVICE: Final = f"Upgrade p2pkv, or run a version of SGLang that it supports instead of {__version__}."


def require_arguments(connector: type, base: type) -> None:
    """Raise ``CheckFailed`` unless a connector's class accepts every argument that SGLang's base class declares."""
    for name, declared in inspect.getmembers(base, inspect.isfunction):
        own = inspect.signature(getattr(connector, name)).parameters
        accepts_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in own.values())
        unknown = [parameter for parameter in inspect.signature(declared).parameters if parameter not in own]
        if unknown and not accepts_any and name != "__init__":
            raise CheckFailed(CHECK, f"SGLang has added the argument {unknown[0]} to {base.__name__}.{name}")
