"""Bearer tokens and roles for operator routes and lookups. The token file is reloaded when it changes.

The file has one ``ROLE NAME TOKEN`` per line. The name identifies the user in the agent's log. While the file is
invalid, every token is rejected. While its file system hangs, the last tokens stay valid.
Secrets never appear in errors, logs or reprs.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.config.files import encoding_of, read_limited
from p2pkv.errors import ConfigError, P2PKVError
from p2pkv.gossip.auth.watched import Watched

log = logging.getLogger(__name__)

DRAIN: Final = "drain"
EVICT: Final = "evict"
SUPPORT: Final = "support"
RECORD: Final = "record"
RETAIN: Final = "retain"
LOOKUP: Final = "lookup"
ROLES: Final = {
    "operator": frozenset({DRAIN, EVICT, SUPPORT, RECORD, RETAIN, LOOKUP}),
    "drainer": frozenset({DRAIN}),
    "retainer": frozenset({RETAIN, LOOKUP}),  # taking a lease reveals what is cached
    "reader": frozenset({LOOKUP}),
}
"""The actions that each role is allowed to perform."""
TOKENS_MAX: Final = 256
FILE_BYTES_MAX: Final = 256 << 10
NAME: Final = re.compile(r"[\w.@-]{1,64}", re.ASCII)
TOKEN: Final = re.compile(r"[\w.~+/=-]{20,512}", re.ASCII)
"""Pattern of a valid bearer token. The minimum length of 20 characters makes a random token infeasible to guess over
the network.
"""
SCHEME: Final = "bearer "
HINT: Final = "`p2pkv token --file PATH` creates a token and adds it to the file."


class Token(NamedTuple):
    """One entry of the token file. Its repr omits the secret."""

    role: str
    name: str
    secret: str

    def __repr__(self) -> str:
        return f"Token({self.role} {self.name})"


_Known = list[tuple[bytes, Token]]


class NotAllowed(P2PKVError):
    """Raised when an HTTP request is not authorized.

    If ``known`` is true, the action is forbidden and the response status is 403. Otherwise, the request has no valid
    token and the status is 401.
    """

    def __init__(self, message: str, *, hint: str, known: bool = False) -> None:
        super().__init__(message, hint=hint)
        self.known = known


def parse(text: str) -> list[Token]:
    """Parse the text of a token file.

    Raises:
        ConfigError: the file is invalid. The error gives the line's number, never its content.
    """
    tokens: list[Token] = []
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        if not "".join(words).isascii():
            hint = "Retype the line: it may have an invisible character, or curly quotes."
            raise ConfigError("a line of the API token file has a character that is not ASCII", line=number, hint=hint)
        if len(words) != 3 or words[0] not in ROLES or not NAME.fullmatch(words[1]) or not TOKEN.fullmatch(words[2]):
            hint = f"Write the role ({' or '.join(ROLES)}), the user's name and a token of 20+ characters. {HINT}"
            raise ConfigError("a line of the API token file is not ROLE NAME TOKEN", line=number, hint=hint)
        if any(hmac.compare_digest(words[2], other.secret) for other in tokens):
            raise ConfigError(
                "a token appears twice in the API token file", line=number, hint="Give each user their own."
            )
        tokens.append(Token(*words))
    if len(tokens) > TOKENS_MAX:
        raise ConfigError("the API token file has too many tokens", tokens=len(tokens), limit=TOKENS_MAX)
    return tokens


def read(path: str | Path) -> list[Token]:
    """Read and parse a token file.

    Raises:
        ConfigError: the file is unreadable or invalid.
    """
    try:
        data = read_limited(path, "the API token file", FILE_BYTES_MAX)
        return parse(data.decode(encoding_of(data), errors="replace"))  # only comments may contain non-ASCII text
    except OSError as error:
        hint = HINT
        if isinstance(error, PermissionError):
            hint = f"Make the file readable by this process (uid {os.geteuid()}), through its owner or group."
        raise ConfigError("the API token file cannot be read", path=path, reason=error.strerror, hint=hint) from error


class Tokens:
    """Authorizes HTTP requests against the agent's token file.

    Args:
        path: the token file. If empty, all requests that need a token are denied.

    Raises:
        ConfigError: the file is unreadable or invalid.
    """

    def __init__(self, path: str) -> None:
        self.known: Watched[_Known] | None = None
        if path:  # revoked tokens stay revoked even if the new file is invalid
            self.known = Watched(
                "the API tokens", [path], lambda: _with_digests(read(path)), _log_reload, if_invalid=[]
            )

    async def admit(self, authorization: str, right: str) -> str:
        """Check that the bearer token in an ``Authorization`` header has the permission ``right``, and return the user
        name associated with the token.

        Raises:
            NotAllowed: the token is missing or unknown, or its role lacks the permission.
        """
        if self.known is None:
            hint = "Set http.tokens to a token file and restart the agent. " + HINT
            disabled = "lookups from other hosts" if right == LOOKUP else "operator requests"
            raise NotAllowed(f"{disabled} are disabled: this agent has no API tokens", hint=hint, known=True)
        await self.known.refresh()
        presented = authorization[len(SCHEME) :].strip() if authorization[: len(SCHEME)].lower() == SCHEME else ""
        digest, found = _digest(presented), None
        for known, token in self.known.value:  # no early exit, so that timing reveals nothing
            if hmac.compare_digest(known, digest):
                found = token
        if found is None:
            message = "the bearer token is not known" if presented else "this request needs an API token"
            raise NotAllowed(message, hint="Send one of the agent's http.tokens: Authorization: Bearer TOKEN.")
        if right not in ROLES[found.role]:
            roles = " or ".join(role for role, rights in ROLES.items() if right in rights)
            raise NotAllowed(
                f"the role {found.role} lacks the {right} permission",
                hint=f"Use a token with the role {roles}.",
                known=True,
            )
        return found.name


def _log_reload(old: _Known, new: _Known) -> None:
    log.info("reloaded API tokens: %s", ", ".join(f"{token.name} ({token.role})" for _, token in new) or "none")


def _with_digests(tokens: list[Token]) -> _Known:
    return [(_digest(token.secret), token) for token in tokens]


def _digest(secret: str) -> bytes:
    """Hash a secret to a fixed length, which constant-time comparison requires."""
    return hashlib.sha256(secret.encode(errors="surrogatepass")).digest()
