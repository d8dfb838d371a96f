"""The body of an HTTP error response."""

from __future__ import annotations

import msgspec


class Problem(msgspec.Struct):
    """The body of an error response: why the request was rejected, and a hint on how to fix it."""

    error: str
    hint: str = ""
