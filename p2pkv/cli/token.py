"""``p2pkv token``: create a token for the HTTP API and add it to an agent's token file."""

from __future__ import annotations

import codecs
import errno
import os
import secrets
from pathlib import Path
from typing import Annotated, Final

import typer

from p2pkv import file_checks
from p2pkv.agent.http.auth import NAME, ROLES, read
from p2pkv.config.files import encoding_of
from p2pkv.errors import ConfigError, InvalidArgument

TOKEN_BYTES: Final = 32


def token(
    file: Annotated[Path, typer.Option(metavar="PATH", help="The token file (http.tokens); created if missing.")],
    name: Annotated[str, typer.Option(help="The token's owner, as shown in the agent's log.")] = "operator",
    role: Annotated[str, typer.Option(help=f"The token's role: {', '.join(ROLES)}.")] = "operator",
) -> None:
    """Generate an API token and add it to a token file. The token is not printed, because commands on the node read it
    from the file.

    If root creates the file, the group that owns the parent directory gets read access. For /etc/p2pkv, that is the
    agent's group.
    """
    if role not in ROLES:
        raise InvalidArgument("unknown role for an API token", role=role, hint=f"Roles are {', '.join(ROLES)}.")
    if not NAME.fullmatch(name):
        raise InvalidArgument(
            "invalid name for an API token", name=name, hint="Use up to 64 letters, digits and _ . @ - only."
        )
    new = not file_checks.exists(file)
    known = [] if new else read(file)
    if any(each.name == name for each in known):
        raise InvalidArgument(
            "an API token with this name already exists", name=name, hint=f"Remove its line from {file} first."
        )
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        with os.fdopen(descriptor, "ab") as out:
            if new and os.geteuid() == 0 and (group := file.parent.stat().st_gid):
                os.fchown(descriptor, -1, group)
                os.fchmod(descriptor, 0o640)
            before = file.read_bytes()
            out.write(_appended(before, f"{role} {name} {secrets.token_urlsafe(TOKEN_BYTES)}\n"))
    except OSError as error:
        hint = "Run this as the file's owner."
        if error.errno == errno.EROFS:
            hint = "If the token file is a mounted Secret, change it with kubectl."
        raise ConfigError(
            "the API token file cannot be written", path=file, reason=error.strerror, hint=hint
        ) from error
    print(f"{file}: {len(known) + 1} tokens, added {name} ({role})")


def _appended(before: bytes, line: str) -> bytes:
    """Encode a line for appending to an existing file, using the file's encoding and omitting the byte-order mark."""
    encoding = encoding_of(before).removesuffix("-sig")
    if encoding in ("utf-16", "utf-32"):
        encoding += "-le" if before.startswith(codecs.BOM_UTF16_LE) else "-be"  # UTF-32 LE's mark has the same prefix
    newline = "\n".encode(encoding)
    return (newline if before and not before.endswith(newline) else b"") + line.encode(encoding)
