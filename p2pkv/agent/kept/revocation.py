"""Decides whether new settings take the arena away from an engine that could map it before.

Such an engine keeps its mapping, in which it could read the other engines' blocks, so only a new arena revokes access.
"""

from __future__ import annotations

import grp
import pwd
from collections.abc import Iterable

from p2pkv.agent.kept.runs import Cause, ColdStart, Run


def why_revoked(previous: Run, run: Run) -> ColdStart | None:
    """Return which setting revokes access, if any. Looks up users and groups, and may block."""
    setting = _narrowed_socket_setting(previous.settings, run.settings)
    if setting:
        change = f"{setting} changed from {previous.settings[setting]!r} to {run.settings[setting]!r}"
        return ColdStart(Cause.SETTINGS, f"{change}, which excludes users that had access to the memory")
    if not run.tenants:
        return None
    was_unrestricted = not previous.tenants
    if was_unrestricted or _grants(previous.tenants) - _grants(run.tenants):
        return ColdStart(Cause.SETTINGS, "engine.tenants now excludes users or tenants that had access to the memory")
    return None


def _narrowed_socket_setting(before: dict[str, str], after: dict[str, str]) -> str:
    """Return the name of the setting that now keeps some users from connecting, or ""."""
    before = after | before  # another release may not record every setting
    old_mode = int(before["engine.socket_mode"], 8)
    new_mode = int(after["engine.socket_mode"], 8)
    if old_mode & ~new_mode:
        return "engine.socket_mode"
    group_decides = old_mode == new_mode == 0o660
    if group_decides and _group(before["engine.socket_group"]) != _group(after["engine.socket_group"]):
        return "engine.socket_group"
    return ""


def _grants(entries: Iterable[str]) -> set[tuple[int | str, str]]:
    pairs = (entry.partition("=") for entry in entries)
    return {(_user(user), tenant) for user, _, tenant in pairs}


def _user(name: str) -> int | str:
    """Return a user's ID, or the name if it is unknown."""
    try:
        return int(name) if name.isdecimal() else pwd.getpwnam(name).pw_uid
    except KeyError:
        return name


def _group(name: str) -> int | str:
    """Return a group's ID, or the name if it is unknown."""
    try:
        return int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid
    except KeyError:
        return name
