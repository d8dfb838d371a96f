"""Measures the space that shared storage uses."""

from __future__ import annotations

from pathlib import Path


def used(directory: Path) -> int:
    total = 0
    for file in directory.rglob("*"):
        try:
            total += file.stat().st_size if file.is_file() else 0
        except FileNotFoundError:
            continue
    return total
