"""Command-line options that take a duration."""

from __future__ import annotations

from typing import Any

import typer

from p2pkv.config.durations import EXAMPLES
from p2pkv.config.values import number
from p2pkv.errors import ConfigError


def duration_option(
    flag: str, low: float, high: float, help_: str, *, unit: str = "s", whole: bool = False, optional: bool = False
) -> Any:
    """Declare an option whose value is a duration from ``low`` to ``high``. The command receives it in ``unit``.

    With ``optional``, an empty value becomes None.
    """
    kind = number(low, high, unit, whole=whole)

    def parse(value: object) -> Any:
        if optional and value == "":
            return None
        try:
            return kind.read(str(value))
        except ValueError:
            problem = f"{flag} is not a duration of {kind.allowed}"
            # typer would turn an InvalidArgument, which is a ValueError, into a usage error that ignores --json.
            raise ConfigError(problem, value=value, hint=f"Examples: {EXAMPLES}.") from None

    return typer.Option(flag, parser=parse, metavar="TIME", help=f"{help_} Range: {kind.allowed}.")
