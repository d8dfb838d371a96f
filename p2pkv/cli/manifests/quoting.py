"""Text that remembers where the manifest spells each character, so that an insertion can be quoted for that place.

An option may pass through Kubernetes' ``$(NAME)``, a shell variable and ``eval`` before an engine receives it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

UNKNOWN: Final = "\ufffd"
"""Stands for text that only the running pod knows, such as its address or a command's output."""
UNQUOTED: Final = " "
_SPECIAL: Final = {"'": "'", '"': r'[\\"$`]', UNQUOTED: r"[^\w .:=/-]"}
"""The characters that must be escaped within each kind of quotes."""


@dataclass(frozen=True, eq=False)
class Field:
    """A string of the manifest: an argument, or a variable's value."""

    parent: Any
    key: int | str

    def read(self) -> Text:
        """Return the string before any expansion."""
        return [Character(value, self, at, at + 1) for at, value in enumerate(str(self.parent[self.key]))]


class Character(NamedTuple):
    """A character after expansion, and the part of a field that produced it.

    Attributes:
        quotes: the quotes that enclosed it each time that a shell parsed it, the first time first.
        is_variable: whether it came from a shell variable or a positional parameter.
        is_conditional: whether a script assigns it in a branch that may not run.
        reference_end: the parenthesis that closes ``$(NAME)``, if this is the last character of that variable.
    """

    value: str
    field: Field
    start: int
    end: int
    quotes: str = ""
    is_variable: bool = False
    is_conditional: bool = False
    reference_end: Character | None = None

    def before(self, text: str) -> Insertion:
        """Return the change that makes this text precede the character."""
        return Insertion(self.field, self.start, self._escaped(text))

    def after(self, text: str) -> Insertion:
        """Return the change that makes this text follow the character."""
        return Insertion(self.field, self.end, self._escaped(text))

    def _escaped(self, text: str) -> str:
        for quote in reversed(self.quotes):
            escape = r"'\\''" if quote == "'" else r"\\\g<0>"
            text = re.sub(_SPECIAL[quote], escape, text)
        return text


Text = list[Character]


class Insertion(NamedTuple):
    """Text to add to a field."""

    field: Field
    offset: int
    text: str


def plain(text: Text) -> str:
    """Return the characters as a string."""
    return "".join(character.value for character in text)


def insert_all(insertions: Iterable[Insertion]) -> None:
    """Change the manifest. Commands that share a variable ask for the same insertion, which is made once."""
    distinct = dict.fromkeys(insertions)
    in_order = sorted(distinct, key=lambda insertion: insertion.offset)
    for field, offset, text in reversed(in_order):  # an insertion moves all later offsets
        old = str(field.parent[field.key])
        field.parent[field.key] = old[:offset] + text + old[offset:]
