"""The parser for durations in settings, command-line options and clients' requests."""

from __future__ import annotations

import math
import re
from typing import Final

UNIT_S: Final = {"ms": 0.001, "s": 1.0, "min": 60.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
EXAMPLES: Final = "500ms, 90s, 5m, 1.5h, 1h30m or 1d"
CHARS_MAX: Final = 100
SCHEMA_PATTERN: Final = rf"^([0-9.]+ ?({'|'.join(UNIT_S)}) ?)+$"
"""The syntax with units, for JSON Schema."""
_PART: Final = re.compile(rf"([\d._]+)\s*({'|'.join(UNIT_S)})\s*")


def parse_duration(text: str, unit: str = "s") -> float:
    """Return a duration such as ``90s`` or ``1h30m`` in ``unit``, which is also the unit of a plain number.

    Raises:
        ValueError: the text is not a duration, or is negative or infinite.
    """
    if len(text := text.strip().lower()) > CHARS_MAX:
        raise ValueError(f"a duration has at most {CHARS_MAX} characters")
    if text and not _PART.sub("", text):
        return round(sum(float(count) * UNIT_S[name] for count, name in _PART.findall(text)) / UNIT_S[unit], 6)
    if not 0 <= (value := float(text)) < math.inf:
        raise ValueError("a duration must be finite and not negative")
    return value
