"""Size limits of message fields. Senders and receivers use the same values, which bound a receiver's memory."""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 16_384
"""Maximum number of blocks in one message. Callers must split larger requests.

With 16-token blocks, this covers a prompt of 262,144 tokens.
"""

NAME_CHARS_MAX: Final = 256
TEXT_CHARS_MAX: Final = 1_024
"""Maximum length of a free-text field, such as the message of an ERROR."""

NIXL_METADATA_BYTES_MAX: Final = 65_536
ERROR_FIELDS_MAX: Final = 32
NODES_MAX: Final = 65_536
"""Maximum number of per-node entries in the response to a block lookup (MATCHED). The limit exceeds the number of nodes
in any cluster.
"""
REPLICAS_MAX: Final = 64
"""Maximum number of target nodes in one REPLICATE request."""

REGION_FILES_MAX: Final = 64
"""Maximum number of files that back one shared memory region. vLLM splits its region into up to 32 files."""

HOLD_S: Final = 86_400
"""Lease duration in seconds for blocks that an engine pins with a KEEP request.

The lease also ends soon after the engine's connection closes.
"""
