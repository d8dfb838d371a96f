"""The keyring of shared secret keys with which the nodes of a cell encrypt gossip. One active key encrypts outgoing
datagrams, and all keys are accepted for incoming datagrams. This module performs no I/O.

A key consists of 32 random bytes. A key rotation without downtime has three steps: install the new key, activate the
new key, and remove the old key. Each step must be completed on every node before the next step begins.

The text format has one base64 key per line, with the active key first. Empty lines and ``#`` comments are ignored.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from p2pkv.errors import ConfigError, InvalidArgument

KEY_BYTES: Final = 32
KEYS_MAX: Final = 8
"""Maximum number of keys in a keyring. A key rotation needs only two."""


@dataclass(frozen=True, repr=False)
class Key:
    """A secret key shared by all nodes of a cell. The key's ``id`` is safe to display. The secret itself is never
    printed.
    """

    secret: bytes

    def __post_init__(self) -> None:
        if len(self.secret) != KEY_BYTES:
            raise InvalidArgument("a cell key must be 32 bytes long", bytes=len(self.secret))

    @cached_property
    def id(self) -> int:
        """The key's public 32-bit identifier, a hash of the secret."""
        return int.from_bytes(hashlib.blake2b(self.secret, digest_size=4, person=b"p2pkv key id").digest(), "little")

    def __repr__(self) -> str:
        return f"Key({self.id:08x})"


class Keyring(tuple[Key, ...]):
    """An immutable sequence of one to eight distinct encryption keys. The first key is the active key, which encrypts
    outgoing datagrams.
    """

    __slots__ = ()

    def __new__(cls, keys: Iterable[Key]) -> Keyring:
        """Create a keyring without duplicates. Raises InvalidArgument unless there are 1 to 8 distinct keys."""
        distinct = dict.fromkeys(keys)
        if not 1 <= len(distinct) <= KEYS_MAX:
            raise InvalidArgument("a keyring must have 1 to 8 keys", keys=len(distinct))
        return super().__new__(cls, distinct)

    @property
    def in_use(self) -> Key:
        """The keyring's active key, which encrypts outgoing gossip datagrams."""
        return self[0]

    def get(self, key_id: int) -> Key | None:
        """Return the key with this id, or None if it is not installed."""
        return next((key for key in self if key.id == key_id), None)

    def install(self, *keys: Key) -> Keyring:
        """Return a copy of the keyring with additional keys. The active key does not change.

        Raises:
            InvalidArgument: the keyring would have too many keys.
        """
        if len({*self, *keys}) > KEYS_MAX:
            hint = "Remove the keys that no node uses any more."
            raise InvalidArgument(f"a key file can hold {KEYS_MAX} keys at most", installed=len(self), hint=hint)
        return Keyring([*self, *keys])

    def use(self, key_id: int) -> Keyring:
        """Return a copy of the keyring in which the given key is active.

        Raises:
            InvalidArgument: the key is not installed.
        """
        return Keyring([self._require(key_id), *self])

    def remove(self, key_id: int) -> Keyring:
        """Return a copy of the keyring without the given key.

        Raises:
            InvalidArgument: the key is not installed, or is the active key.
        """
        removed = self._require(key_id)
        if removed == self.in_use:
            hint = "Switch to another key first, with `p2pkv keys use`."
            raise InvalidArgument("cannot remove the key that is in use", key=f"{key_id:08x}", hint=hint)
        return Keyring(key for key in self if key != removed)

    def _require(self, key_id: int) -> Key:
        key = self.get(key_id)
        if key is None:
            raise InvalidArgument(
                "the key file has no such key", key=f"{key_id:08x}", installed=[f"{known.id:08x}" for known in self]
            )
        return key


def public() -> Keyring:
    """Return the publicly known keyring that is used when no key is configured. It keeps the traffic of different cells
    apart and detects corruption, but provides no security.
    """
    return Keyring([Key(hashlib.blake2b(b"this cell has no key", digest_size=KEY_BYTES).digest())])


def parse(text: str) -> Keyring:
    """Parse the text of a key file into a keyring.

    Raises:
        ConfigError: the text is invalid. The error gives the line number, never the line's contents.
    """
    keys = []
    for number, line in enumerate(text.splitlines(), 1):
        line = line.strip()
        if not line or line.startswith("#"):
            continue
        try:
            keys.append(Key(base64.b64decode(line, validate=True)))
        except (binascii.Error, ValueError, InvalidArgument) as error:
            hint = "Create a key with `p2pkv keys generate`."
            raise ConfigError("a line of the key file is not a valid key", line=number, hint=hint) from error
    try:
        return Keyring(keys)
    except InvalidArgument as error:
        raise ConfigError("a key file must have 1 to 8 distinct keys, one per line", keys=len(keys)) from error


def text_of(keyring: Keyring) -> str:
    """Serialize a keyring in the key file format. The result contains the secrets."""
    return "".join(base64.b64encode(key.secret).decode() + "\n" for key in keyring)
