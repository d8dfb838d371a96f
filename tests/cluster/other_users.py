"""Runs programs as other users."""

from __future__ import annotations

AGENT, ENGINE, SHARED = 61_001, 61_002, 61_003  # two UIDs and a GID; no named accounts are needed


def as_user(user: int, group: int) -> list[str]:
    """Return a command prefix that runs as another user, with read access to the checkout and interpreter."""
    rights = "+dac_read_search"
    return [
        "setpriv", f"--reuid={user}", f"--regid={user}", f"--groups={group}", f"--inh-caps=-all,{rights}",
        f"--ambient-caps={rights}", f"--bounding-set=-all,{rights}",
    ]  # fmt: skip
