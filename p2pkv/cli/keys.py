"""``p2pkv keys``: generate the shared keys that authenticate agents to each other, and rotate the keys without
downtime.
"""

from __future__ import annotations

import json
import os
import secrets
import sys
from pathlib import Path
from typing import Annotated

import typer

from p2pkv.cli.app import application
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.gossip.auth.keyfile import read, write
from p2pkv.gossip.auth.keyring import KEY_BYTES, Key, Keyring

app = application(
    help="Generate and rotate the cell's keys. All nodes share the same keys. To rotate, finish each step on all nodes "
    "before the next: `install` a new key on one node, copy it to the others with `install --from`, `use` it, then "
    "`remove` the old key. See docs/security.md.",
    no_args_is_help=True,
)

File = Annotated[Path, typer.Option("--file", metavar="PATH", help="The key file.")]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
Id = Annotated[str, typer.Argument(metavar="ID", help="A key ID from `p2pkv keys list`.")]


@app.command()
def generate(file: File, json_: Json = False) -> None:
    """Create a key file with one new key. Fails if the file already exists."""
    if os.path.lexists(file):
        raise ConfigError("the key file already exists", path=file, hint="Use `p2pkv keys install` to add a key.")
    _save(file, Keyring([Key(secrets.token_bytes(KEY_BYTES))]), json_)


@app.command("list")
def list_(
    file: File,
    in_use: Annotated[bool, typer.Option("--in-use", help="Print only the ID of the key in use.")] = False,
    json_: Json = False,
) -> None:
    """List the IDs of the keys in the key file. The key used for outgoing messages is listed first."""
    keyring = read(file)
    if in_use and not json_:
        print(f"{keyring.in_use.id:08x}")
    else:
        _show(keyring, json_)


@app.command()
def install(
    file: File,
    source: Annotated[
        Path | None,
        typer.Option("--from", metavar="PATH", help="Key file to import (- for stdin); default: generate a new key."),
    ] = None,
    json_: Json = False,
) -> None:
    """Add a new key to the key file, or import another node's keys with --from. Added keys are accepted for incoming
    messages, but are not yet used for outgoing messages.
    """
    keyring = read(file)
    if source is None:
        added = [Key(secrets.token_bytes(KEY_BYTES))]
        note = (
            f"note: only this file has {added[0].id:08x}. Copy it to all other nodes with `p2pkv keys install --from`."
        )
    else:
        added = [key for key in read(source) if key not in keyring]
        note = "" if added else f"note: all keys in {source} are already installed"
    if added:
        write(file, keyring := keyring.install(*added))
    _show(keyring, json_)
    if note:
        print(note, file=sys.stderr)


@app.command()
def use(
    file: File,
    key: Annotated[
        str | None,
        typer.Argument(metavar="[ID]", help="A key ID from `p2pkv keys list`; default: the only unused key."),
    ] = None,
    json_: Json = False,
) -> None:
    """Use a different key from the key file for outgoing messages. Install the key on every node first."""
    keyring = read(file)
    others = [other for other in keyring if other != keyring.in_use]
    if key is None and len(others) != 1:
        raise ConfigError(
            "cannot determine which cell key to switch to",
            others=[f"{other.id:08x}" for other in others],
            hint="Pass the key ID.",
        )
    _save(file, keyring.use(others[0].id if key is None else _id(key)), json_)


@app.command()
def remove(file: File, key: Id, json_: Json = False) -> None:
    """Remove an inactive key from the key file. First make sure that no node still uses the key for
    outgoing messages.
    """
    _save(file, read(file).remove(_id(key)), json_)


def _id(text: str) -> int:
    try:
        return int(text, 16)
    except ValueError as error:
        raise InvalidArgument("a key ID must be hexadecimal", id=text, hint="See `p2pkv keys list`.") from error


def _save(file: Path, keyring: Keyring, json_: bool) -> None:
    write(file, keyring)
    _show(keyring, json_)


def _show(keyring: Keyring, json_: bool) -> None:
    ids = [f"{key.id:08x}" for key in keyring]
    if json_:
        print(json.dumps({"in_use": ids[0], "installed": ids}))
        return
    for name in ids:
        print(f"{name}  in use" if name == ids[0] else name)
