"""Formats the ``name=value`` items of ``Layout.engine_format``, which ``p2pkv doctor`` compares one by one."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import quote

FORMAT_MAX: Final = 488
"""Maximum length of the items, in characters. A layout allows 512, and ``P2PKVConnector`` may append one more item."""
_MORE_CHARS: Final = len("/more=") + 16


def digest(value: object) -> str:
    """Return a short hash of a value's ``repr``. The caller must ensure that the ``repr`` is identical in every
    process.
    """
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()


def format_items(head: str, items: Mapping[str, str]) -> str:
    """Join ``head`` and the items that have a value with slashes. Hash the last items together if they do not fit."""
    texts = [f"{_escaped(name)}={_escaped(value)}" for name, value in items.items() if value]
    if len(whole := "/".join([head, *texts])) <= FORMAT_MAX:
        return whole
    shown = 0
    while len(head) + 1 + len(texts[shown]) <= FORMAT_MAX - _MORE_CHARS:
        head += "/" + texts[shown]
        shown += 1
    return f"{head}/more={digest(texts[shown:])}"


def variable_items(names: Iterable[str], prefix: str, harmless: Mapping[str, str]) -> dict[str, str]:
    """Return an item for each of an engine's environment variables that is set and not known to be harmless.

    Args:
        names: the variables that the engine may read. Kubernetes adds some with its prefix for a Service of its name.
        harmless: regular expressions for the names after ``prefix``, separated by spaces, by reason.
    """
    ignored = re.compile(prefix + "(" + "|".join(" ".join(harmless.values()).split()) + ")")
    counted = (name for name in sorted(names) if name.startswith(prefix) and not ignored.fullmatch(name))
    values = {name: os.environ[name] for name in counted if os.environ.get(name)}
    # A longer value may be a secret.
    return {name: value if re.fullmatch(r"\w{1,10}", value) else digest(value) for name, value in values.items()}


def _escaped(text: str) -> str:
    return quote(text, safe=" \"'()+:@[]{}", errors="surrogateescape")
