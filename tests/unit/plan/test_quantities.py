"""Counts, sizes, speeds and disks are read as people write them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from p2pkv.errors import P2PKVError
from p2pkv.plan.quantities import read_count, read_disks, read_size, read_speed

Reader = Callable[[str, str], float]


@pytest.mark.parametrize(
    ("read", "texts", "value"),
    [
        (read_count, ["50000", "50,000", "50_000", "50k", "50K tokens", "0.05M"], 50_000),
        (read_size, ["1.5TiB", "1,536 GiB", "1536Gi", "1536g"], 1536 << 30),
        (read_size, ["2TB", "2,000 gb"], 2 * 10**12),
        (read_speed, ["100Gb/s", "100 Gbps", "100G", "100GbE", "100gbit", "12.5GB/s"], 12.5e9),
    ],
)
def test_spellings(read: Reader, texts: list[str], value: float) -> None:
    assert {read(text, "--option") for text in texts} == {value}


@pytest.mark.parametrize("read", [read_count, read_size, read_speed])
@pytest.mark.parametrize("text", ["", "0", "0G", "-1", "1,5T", "nan", "1e9", "9" * 400, "5 apples"])
def test_other_text_is_refused(read: Reader, text: str) -> None:
    with pytest.raises(P2PKVError, match="--option"):
        read(text, "--option")


@pytest.mark.parametrize("text", ["50.000", "1.5", "2.0", "1.2345k"])
def test_a_count_is_whole(text: str) -> None:
    with pytest.raises(P2PKVError, match="whole"):
        read_count(text, "--option")


def test_a_fraction_of_bytes_needs_a_unit() -> None:
    with pytest.raises(P2PKVError, match="unit"):
        read_size("78.324", "--option", needs_unit=False)


@pytest.mark.parametrize("text", ["/dev/nvme0n1", "/dev/shm", "/mnt/nvme*", "/mnt/d[01]", "/a /b", "/$D", "/", "//"])
def test_a_disk_is_a_mount_point(text: str) -> None:
    with pytest.raises(P2PKVError, match="--disk"):
        read_disks([text])


def test_each_disk_gets_a_directory() -> None:
    assert read_disks(["/d{09..10}", "/a/, /b/p2pkv"]) == ("/d09/p2pkv", "/d10/p2pkv", "/a/p2pkv", "/b/p2pkv")
    assert read_disks(["/p2pkv"]) == ("/p2pkv/p2pkv",)
