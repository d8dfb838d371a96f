"""Restrict which tenants' caches an engine may open, based on the Unix user that the kernel reports for its socket.

This stops engines from opening and writing other tenants' caches. All engines still map the same arena read-only, so
tenants that must not be able to read each other's blocks need separate agents.
"""

from __future__ import annotations

import pwd
import socket
import struct
from collections.abc import Iterable
from typing import Final

from p2pkv.errors import HostNotReady, InvalidArgument
from p2pkv.types import DEFAULT_TENANT, Layout

_CREDENTIALS: Final = struct.Struct("3i")


def credentials_of(sock: socket.socket) -> tuple[int, int]:
    """Return the process and user id of a Unix socket's peer. The former is 0 outside this PID namespace."""
    pid, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return pid, user


class Tenants:
    """The tenants whose caches each Unix user may open.

    Args:
        settings: ``user=tenant`` entries. If there are none, every user may use every tenant.

    Raises:
        ConfigError: an entry names an unknown user.
    """

    def __init__(self, settings: Iterable[str] = ()) -> None:
        self._tenants_by_user: dict[int, set[str]] = {}
        for setting in settings:
            name, _, tenant = setting.partition("=")
            try:
                user = int(name) if name.isdecimal() else pwd.getpwnam(name).pw_uid
            except KeyError as error:
                hint = "Use the numeric user id if the name exists only inside a container."
                raise HostNotReady("engine.tenants names an unknown user", user=name, hint=hint) from error
            self._tenants_by_user.setdefault(user, set()).add("" if tenant == DEFAULT_TENANT else tenant)

    @property
    def names(self) -> set[str]:
        """The tenants that some user may use. The set is empty if all are allowed."""
        return set[str]().union(*self._tenants_by_user.values())

    def check(self, user: int, layout: Layout) -> None:
        """Check that an engine running as ``user`` may open the cache of ``layout``.

        Raises:
            InvalidArgument: the user may not use the layout's tenant.
        """
        if self._tenants_by_user and layout.tenant not in self._tenants_by_user.get(user, ()):
            raise InvalidArgument(
                "engines of this user may not use this tenant's cache", user=user, tenant=layout.tenant or
                DEFAULT_TENANT, hint="Add user=tenant to the agent's engine.tenants to allow it.",
            )  # fmt: skip

    def check_shared_pages(self) -> None:
        """Check that engines are allowed to share their GPU pages.

        Sharing is incompatible with tenant isolation, because engine workers write to the arena directly and bypass the
        tenant checks.

        Raises:
            InvalidArgument: ``engine.tenants`` is set.
        """
        if self._tenants_by_user:
            raise InvalidArgument(
                "this agent isolates tenants (engine.tenants), so no engine may write into its arena",
                hint="Use P2PKVOffloadingConnector instead of P2PKVConnector, or an agent for each tenant.",
            )
