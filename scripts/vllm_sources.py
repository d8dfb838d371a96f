"""Unpack the Python sources of several vLLM versions, to test against vLLM's classes without building it.

    python scripts/vllm_sources.py [--into .vllm-sources] [VERSION ...]
    python scripts/vllm_sources.py --print-newest

Each version in requirements/vllm-sources.txt is unpacked to ``INTO/VERSION``. Put that directory on the PYTHONPATH of
an environment with vLLM's dependencies (scripts/setup-vllm.sh). Archives come from the package index that pip is
configured for, and are verified against the hashes in that file, or the index's hash for an unlisted version.
Versions that are already unpacked are skipped.
"""

from __future__ import annotations

import argparse
import hashlib
import html
import io
import os
import re
import shutil
import sys
import tarfile
import urllib.parse
import urllib.request
from collections.abc import Collection
from pathlib import Path, PurePosixPath
from typing import Final

from pip._internal.cli.main_parser import create_main_parser  # type: ignore[import-untyped, unused-ignore]
from pip._internal.commands import create_command  # type: ignore[import-untyped, unused-ignore]

ROOT: Final = Path(__file__).resolve().parents[1]
PINS: Final = ROOT / "requirements" / "vllm-sources.txt"
PIN: Final = re.compile(r"^vllm==(\S+) --hash=sha256:([0-9a-f]{64})$", re.MULTILINE)
ARCHIVE: Final = re.compile(r"/vllm-(\d+(?:\.\d+)+(?:\.post\d+)?)\.tar\.gz(?:$|[?#])")
TIMEOUT_S: Final = 60.0
UNPACKED_SUFFIXES: Final = (".py", ".json")
"""Suffixes of the files to unpack. The rest of vLLM's package is mostly kernels."""


def index_url() -> str:
    """Return the URL of the package index that pip is configured for."""
    create_main_parser()
    options, _ = create_command("download").parse_args([])
    return str(options.index_url)


def read_url(url: str) -> bytes:
    """Return the content of a URL of the package index."""
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
            return bytes(response.read())
    except OSError as error:
        raise SystemExit(f"error: cannot download vllm from the package index: {error}") from error


def releases(*, yanked: bool) -> dict[str, str]:
    """Map each final release of vLLM on the package index to the URL of its source archive."""
    index = index_url().rstrip("/") + "/vllm/"
    anchors = re.finditer(r'<a [^>]*?href="([^"]+)".*?</a>', read_url(index).decode(), re.DOTALL)
    links = [html.unescape(anchor[1]) for anchor in anchors if yanked or "data-yanked" not in anchor[0]]
    urls = [urllib.parse.urljoin(index, link) for link in links]
    return {name[1]: url for url in urls if (name := ARCHIVE.search(url))}


def newest() -> str:
    """Return the newest release of vLLM on the package index."""
    if not (versions := releases(yanked=False)):
        raise SystemExit("error: the package index has no source archive of vllm")
    return max(versions, key=lambda version: [int(number) for number in re.findall(r"\d+", version)])


def pins() -> dict[str, str]:
    """Map each pinned version to its archive's SHA-256, newest first."""
    return dict(PIN.findall(PINS.read_text()))


def download(version: str) -> bytes:
    """Download and verify the source archive of a vLLM version."""
    print(f"vllm-sources: fetching {version}", file=sys.stderr, flush=True)
    if not (url := releases(yanked=True).get(version)):
        raise SystemExit(f"error: the package index has no source archive of vllm {version}")
    if not (expected := pins().get(version) or url.partition("#sha256=")[2]):
        raise SystemExit(f"error: the package index gives no hash of vllm {version}: add it to {PINS.name}")
    archive = read_url(url)
    if hashlib.sha256(archive).hexdigest() != expected:
        raise SystemExit(f"error: the source archive of vllm {version} does not match its hash, {expected}")
    return archive


def extract(archive: bytes, version: str, directory: str, into: Path, suffixes: Collection[str] | None = None) -> None:
    """Write the regular files of one of the archive's top-level directories below ``into``.

    ``TarFile.extractall`` has no safe filter in Debian 12's Python.
    """
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r:gz") as files:
        for member in files:
            path = PurePosixPath(member.name).relative_to(f"vllm-{version}")
            is_in_directory = path.parts[:1] == (directory,) and ".." not in path.parts
            is_wanted = suffixes is None or path.suffix in suffixes
            if not (member.isfile() and is_in_directory and is_wanted):
                continue
            target = into / path
            target.parent.mkdir(parents=True, exist_ok=True)
            content = files.extractfile(member)
            assert content is not None
            target.write_bytes(content.read())


def unpack(archive: bytes, version: str, into: Path) -> None:
    """Extract the Python and JSON files of the ``vllm`` package, and move them into place atomically."""
    part = into / f".{version}.{os.getpid()}"
    extract(archive, version, "vllm", part, UNPACKED_SUFFIXES)
    (part / "vllm" / "_version.py").write_text(f"__version__ = version = {version!r}\n__version_tuple__ = (0, 0, 0)\n")
    shutil.rmtree(into / version, ignore_errors=True)
    part.rename(into / version)


def main() -> None:
    """Unpack the requested vLLM versions, or all pinned versions by default."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("versions", nargs="*", metavar="VERSION")
    parser.add_argument("--into", type=Path, default=ROOT / ".vllm-sources")
    parser.add_argument("--print-newest", action="store_true", help="print the index's newest version and exit")
    arguments = parser.parse_args()
    if arguments.print_newest:
        print(newest())
        return
    arguments.into.mkdir(parents=True, exist_ok=True)
    for version in arguments.versions or pins():
        if not (arguments.into / version).is_dir():
            unpack(download(version), version, arguments.into)


if __name__ == "__main__":
    main()
