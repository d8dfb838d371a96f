"""Finds Hugging Face Hub repositories in the local cache, without network access.

A snapshot in the cache has only the files that some program has requested so far.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Final

from p2pkv import file_checks

COMMIT: Final = re.compile(r"[0-9a-f]{40}")
SNAPSHOT: Final = re.compile(r"(?P<root>.*/models--(?P<name>[^/]+))/snapshots/(?P<commit>[^/]+)(?:/(?P<inner>.+))?")
_NAME: Final = re.compile(r"\w[-.\w]*(/\w[-.\w]*)?")


def is_offline() -> bool:
    """Return whether the engine cannot add files to the cache."""
    from huggingface_hub import constants

    return bool(constants.HF_HUB_OFFLINE)


def repositories(name: str, download_dir: str | None) -> list[Path]:
    """Return a repository's folders. Engines put only the weights in ``download_dir``, and the rest in the default."""
    if not _NAME.fullmatch(name):
        return []
    if any(os.environ.get(f"{each}_USE_MODELSCOPE", "").lower() in ("1", "true") for each in ("VLLM", "SGLANG")):
        return []  # ModelScope has its own cache
    from huggingface_hub import constants

    caches = dict.fromkeys(filter(None, (download_dir, constants.HF_HUB_CACHE)))
    folders = (Path(cache, "models--" + name.replace("/", "--")).expanduser() for cache in caches)
    return [folder for folder in folders if file_checks.is_dir(folder / "snapshots")]


def pinned_commit(revision: str | None) -> str:
    """Return the commit that a revision always means, or "" for a branch or tag that the engine has not resolved."""
    commit = str(getattr(revision, "resolved", revision))  # huggingface_hub's ResolvedRevision
    return commit if COMMIT.fullmatch(commit) else ""


def cached_commit(repository: Path, branch: str) -> str:
    """Return the commit at which the cache last saw a branch or tag, or "" if it never did."""
    try:
        return pinned_commit((repository / "refs" / branch).read_text().strip())
    except (OSError, ValueError):
        return ""


def hub_snapshot(name: str, branch: str) -> Path | None:
    """Return the folder of a repository's branch in the default cache, or None if it is not cached."""
    for repository in repositories(name, None):
        commit = cached_commit(repository, branch)
        if not commit:
            continue
        folder = repository / "snapshots" / commit
        if file_checks.is_dir(folder):
            return folder
    return None


def listed_files(snapshot: Path) -> dict[str, tuple[int, str]]:
    """Return the size and git object ID of every file that the Hub has for a snapshot's folder, by relative path.

    The result is empty unless huggingface_hub has cached the commit's tree, which its older versions never do.
    """
    if (found := SNAPSHOT.fullmatch(str(snapshot))) is None:
        return {}
    inner = found["inner"] + "/" if found["inner"] else ""
    try:
        tree = json.loads(Path(found["root"], "trees", found["commit"] + ".json").read_bytes())
        return {
            name.removeprefix(inner): (int(entry.get("lfs_size") or entry["size"]), str(entry["blob_id"]))
            for name, entry in tree["files"].items()
            if name.startswith(inner)
        }
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return {}
