"""The message with which a router or peer has an agent keep a prefix for its load. See ``docs/router.md``."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

FEATURE: Final = "protect"
KEY_BYTES_MAX: Final = 1 << 19
TTL_MS_MAX: Final = 60_000


class Protect(msgspec.Struct, frozen=True, array_like=True):
    """Request to evict a prompt only after all other blocks, given its packed index keys. The response is PROTECTED."""

    keys: Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)]
    ttl_ms: Annotated[int, Meta(ge=0, le=TTL_MS_MAX)]


class Protected(msgspec.Struct, frozen=True, array_like=True):
    """Response to PROTECT: the number of leading blocks that are now protected, whether or not they are stored yet."""

    blocks: Annotated[int, Meta(ge=0, le=KEY_BYTES_MAX)]
