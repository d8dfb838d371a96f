"""Bounds of fields, the same on both sides of a message: nothing larger is ever held by who receives it."""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 16_384
"""Most blocks in one message. A prompt may have more (262,144 tokens in blocks of 16): callers send several."""

NAME_CHARS_MAX: Final = 256
TEXT_CHARS_MAX: Final = 1_024
"""Of what an ERROR says."""

ERROR_FIELDS_MAX: Final = 32
NODES_MAX: Final = 65_536
"""Rows of a MATCHED; more than a cell has nodes."""
REPLICAS_MAX: Final = 64
"""Nodes of one REPLICATE."""

REGION_FILES_MAX: Final = 64
"""Files of one region; vLLM splits its own into up to 32."""

HOLD_S: Final = 86_400
"""Of the lease of a GET that asks to keep its blocks. It also ends soon after its connection does."""
