"""Whose caches an engine may use: tenants, bound to the user that the engine runs as, by the kernel's word.

It keeps engines from opening, and so from filling, other tenants' caches. All engines map the same arena for reading:
who must not read others' blocks at all needs an agent of their own.
"""

from __future__ import annotations

import pwd
import socket
import struct
from collections.abc import Iterable
from typing import Final

from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.types import Layout

DEFAULT: Final = "default"
"""The caches of no tenant."""
_CREDENTIALS: Final = struct.Struct("3i")


def user_of(sock: socket.socket) -> int:
    """The number of the user at the other end of a Unix socket, when it connected."""
    _, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return int(user)


class Tenants:
    """Args: ``settings``: ``user=tenant`` each; none: everybody may use every tenant's.

    Raises:
        ConfigError: there is no such user.
    """

    def __init__(self, settings: Iterable[str] = ()) -> None:
        self._of: dict[int, set[str]] = {}
        for setting in settings:
            name, _, tenant = setting.partition("=")
            try:
                user = int(name) if name.isdigit() else pwd.getpwnam(name).pw_uid
            except KeyError as error:
                hint = "Give the user's number where the name is a container's."
                raise ConfigError("engine.tenants names no user of this host", user=name, hint=hint) from error
            self._of.setdefault(user, set()).add("" if tenant == DEFAULT else tenant)

    def check(self, user: int, layout: Layout) -> None:
        """Whether a user's engine may open a cache.

        Raises:
            InvalidArgument: it may not.
        """
        if self._of and layout.tenant not in self._of.get(user, ()):
            raise InvalidArgument(
                "engines of this user may not use this tenant's cache", user=user, tenant=layout.tenant or DEFAULT,
                hint="The agent's engine.tenants says who may.",
            )  # fmt: skip

    def check_shared_pages(self) -> None:
        """Workers that share their pages write into the arena themselves, so nothing keeps them to one tenant.

        Raises:
            InvalidArgument: tenants are kept apart here.
        """
        if self._of:
            raise InvalidArgument(
                "this agent keeps tenants apart (engine.tenants), so no engine may write into its arena",
                hint="Use P2PKVOffloadingConnector instead of P2PKVConnector, or an agent for each tenant.",
            )
