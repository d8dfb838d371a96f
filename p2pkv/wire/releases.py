"""The oldest release whose agents, routers and clients work with this one, and the refusal of earlier ones."""

from __future__ import annotations

from typing import Final

from p2pkv import __version__

OLDEST_RELEASE: Final = "1.5.0"
UPGRADE_HINT: Final = "Upgrade it (docs/upgrading.md)."


def too_old(other: str, its_version: str, own_role: str) -> str:
    """Return the reason for a refusal, with both versions. Both sides log it, so it names each by its role."""
    return f"{other} runs p2pkv {its_version}, but the {own_role} of {__version__} needs {OLDEST_RELEASE} or later"
