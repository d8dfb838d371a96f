"""The optional dependencies of each packaging extra, and the command that installs them.

p2pkv is not published on any package index. Installation hints must therefore list the dependencies, and never suggest
installing p2pkv itself by name.
"""

from __future__ import annotations

import shlex
import sys
from typing import Final, Literal

Extra = Literal["router", "envoy", "shared", "events", "tokenizers", "tracing", "bench"]

REQUIREMENTS: Final[dict[Extra, tuple[str, ...]]] = {
    "router": ("aiohttp>=3.12",),
    "envoy": ("aiohttp>=3.12", "grpcio>=1.66", "grpcio-health-checking>=1.66", "protobuf>=5.27.2"),
    "shared": ("obstore>=0.12", "redis>=6"),
    "events": ("pyzmq>=26",),
    "tokenizers": ("tokenizers>=0.20",),
    "tracing": ("opentelemetry-sdk>=1.36", "opentelemetry-exporter-otlp>=1.36"),
    "bench": ("numpy>=2", "aiohttp>=3.12"),
}
"""The requirements of each optional extra, duplicated from ``pyproject.toml`` because a source checkout on
``PYTHONPATH`` has no package metadata. A test checks that the two lists match.
"""


def install_hint(extra: Extra) -> str:
    """Return the shell command that installs an extra's dependencies into the running interpreter's environment."""
    return shlex.join([sys.executable, "-m", "pip", "install", *REQUIREMENTS[extra]])
