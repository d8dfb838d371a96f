"""Reads and formats counts, sizes, link speeds and lists of disks as people write them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Final

from p2pkv.config import parse_size
from p2pkv.errors import InvalidArgument

GIB: Final = 1 << 30
COUNT_MAX: Final = 10**12
DISKS_MAX: Final = 64

# A comma must separate thousands, so that a decimal comma is an error and not a tenfold value.
_NUMBER: Final = r"(\d{1,3}(?:[,_]\d{3}){1,5}|\d{1,18})(\.\d{1,9})?"
_COUNT: Final = re.compile(_NUMBER + r" ?([km]?)(?: ?tokens(?:/s)?)?", re.IGNORECASE)
_SIZE: Final = re.compile(_NUMBER + r" ?([a-z]*)", re.IGNORECASE)
_SPEED: Final = re.compile(_NUMBER + r" ?([MGTmgt])(B/s|Bps|(?i:bit/s|bit|bps|b/s|bE|b))?")
_RANGE: Final = re.compile(r"\{(\d{1,3})\.\.(\d{1,3})\}")
_SHELL_SYNTAX: Final = re.compile(r"[*?\[\]{}$\s]")
_KERNEL_DIRECTORIES: Final = ("dev", "proc", "sys")
_OWNED_BY_CHART: Final = re.compile(r"/[^/]+/.*p2pkv")
"""The chart takes ownership only of such directories."""
_PREFIXES: Final = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}


def _digits(match: re.Match[str]) -> str:
    """Return the number of a match, without its separators."""
    return re.sub("[,_]", "", match[1]) + (match[2] or "")


def _is_bare_fraction(match: re.Match[str]) -> bool:
    """Return whether a number has a point but no suffix. In ``50.000``, the point may separate thousands."""
    return bool(match[2]) and not match[3]


def read_count(text: str, option: str) -> int:
    """Read a positive count, such as ``50000``, ``50,000`` or ``50k``."""
    match = _COUNT.fullmatch(text.strip())
    problem = f"{option} is not a positive whole number"
    hint = "Examples: 400, 50,000, 128k, 1.5M."
    if match is None:
        raise InvalidArgument(problem, value=text, hint=hint)
    count = Decimal(_digits(match)) * _PREFIXES[match[3].lower()]
    is_whole = count == int(count) and not _is_bare_fraction(match)
    if not is_whole or not 1 <= count <= COUNT_MAX:
        raise InvalidArgument(problem, value=text, hint=hint)
    return int(count)


def read_size(text: str, option: str, *, needs_unit: bool = True) -> int:
    """Read a positive size in bytes, such as ``2TB``, ``512Gi`` or ``1,100 GiB``."""
    match = _SIZE.fullmatch(text.strip())
    hint = "Examples: 120KiB, 512Gi, 1.5TiB, 3.84TB."
    if match is None:
        raise InvalidArgument(f"{option} is not a size", value=text, hint=hint)
    lacks_unit = needs_unit and not match[3]
    if lacks_unit or _is_bare_fraction(match):
        raise InvalidArgument(f"{option} needs a unit", value=text, hint=hint)
    size_bytes = parse_size(_digits(match) + match[3], key=option)
    if size_bytes == 0:
        raise InvalidArgument(f"{option} must be positive", value=text, hint=hint)
    return size_bytes


def read_speed(text: str, option: str) -> float:
    """Read a speed such as ``100Gb/s``, ``100G``, ``400GbE`` or ``12.5GB/s``, and return bytes per second."""
    match = _SPEED.fullmatch(text.strip())
    amount = float(_digits(match)) * _PREFIXES[match[3].lower()] if match else 0
    if match is None or amount == 0:
        raise InvalidArgument(f"{option} is not a link speed", value=text, hint="Examples: 100Gb/s, 400G, 12.5GB/s.")
    is_in_bytes = match[4] in ("B/s", "Bps")
    return amount if is_in_bytes else amount / 8


def read_disks(texts: Sequence[str]) -> tuple[str, ...]:
    """Return a directory of the disk tier for each mount point. A text may have commas, or a range as in ``{0..7}``."""
    mounts = [mount for text in texts for part in text.split(",") for mount in _expand(part.strip())]
    directories = tuple(_directory(mount) for mount in mounts)
    if len(set(directories)) < len(directories):
        raise InvalidArgument("--disk names a disk twice")
    if len(directories) > DISKS_MAX:
        raise InvalidArgument("--disk names too many disks", limit=DISKS_MAX)
    return directories


def _expand(text: str) -> list[str]:
    match = _RANGE.search(text)
    if match is None:
        return [text]
    first, last = sorted((int(match[1]), int(match[2])))
    width = len(match[1]) if match[1].startswith("0") else 1
    return [text.replace(match[0], str(number).zfill(width)) for number in range(first, last + 1)]


def _directory(mount: str) -> str:
    path = PurePosixPath(mount)
    hint = "Give the mount points of local disks, such as /mnt/nvme0 or '/mnt/nvme{0..7}'."
    if not path.is_absolute() or ".." in path.parts:
        raise InvalidArgument("--disk is not an absolute path", value=mount, hint=hint)
    if _SHELL_SYNTAX.search(mount):
        raise InvalidArgument("--disk has a pattern, a variable or a space", value=mount, hint=hint)
    if not path.name:
        raise InvalidArgument("--disk is the root directory", value=mount, hint=hint)
    if path.parts[1] in _KERNEL_DIRECTORIES:
        raise InvalidArgument("--disk is a device or a kernel directory, not a mount point", value=mount, hint=hint)
    is_owned = _OWNED_BY_CHART.match(str(path))
    return str(path if is_owned else path / "p2pkv")


def format_gib(size_bytes: int) -> str:
    """Format a whole number of GiB exactly, for a setting or an option."""
    return f"{size_bytes // GIB}GiB"


def format_size(size_bytes: float) -> str:
    """Format bytes with a binary unit and about three digits, such as ``5.72 GiB``."""
    amount = float(size_bytes)
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    while amount >= 1024 and len(units) > 1:
        amount /= 1024
        del units[0]
    digits = f"{amount:,.0f}" if amount >= 100 else f"{amount:.3g}"
    return f"{digits} {units[0]}"


def format_speed(bytes_per_s: float) -> str:
    """Format a link's speed in Gb/s."""
    gigabits = bytes_per_s * 8 / 1e9
    return f"{gigabits:,.0f} Gb/s" if gigabits >= 10 else f"{gigabits:.2g} Gb/s"
