"""Locates a path or Hub repository that an engine reads, and selects its files."""

from __future__ import annotations

import enum
import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv import file_checks
from p2pkv.connectors.identity.files import hub
from p2pkv.connectors.identity.files.folder import Listing, is_harmless
from p2pkv.connectors.identity.weights import WEIGHT_SUFFIXES

SAFETENSORS_FORMATS: Final = (
    "auto",
    "hf",
    "safetensors",
    "fastsafetensors",
    "instanttensor",
    "runai_streamer",
    "layered",
)
"""The load formats that read the same tensors, and that prefer safetensors files."""
INDEX_SUFFIX: Final = ".index.json"
PULLED: Final = "model_streamer"
"""The folder into which an engine copies the small files of a model in object storage, each time that it starts."""
_BESIDE_FILE: Final = re.compile(r".*\.(json|py|model)|.*mmproj.*\.gguf")
_SHARD_NUMBER: Final = re.compile(r"-\d+-of-\d+")


class Part(enum.Enum):
    """The files of a source that an engine may read."""

    ALL = enum.auto()  # which must include weights
    ANY = enum.auto()  # all, with or without weights
    NO_WEIGHTS = enum.auto()
    CODE = enum.auto()


class Source(NamedTuple):
    """A folder, file or Hub repository, as the engine's settings name it."""

    name: str
    revision: str | None = None
    download_dir: str | None = None
    load_format: str = "auto"
    part: Part = Part.ALL

    @property
    def model_name(self) -> str:
        """The repository's name, also for the path of a snapshot, or else the last component of the path."""
        if not os.path.exists(self.name):
            return self.name
        given = Path(self.name).absolute()
        resolved = Path(os.path.realpath(given))
        for path in (given, resolved):
            found = hub.SNAPSHOT.fullmatch(str(path))
            if found and not found["inner"]:
                return found["name"].replace("--", "/")
        return resolved.name or given.name or self.name  # another container's root resolves to "/"


class Location:
    """The files of a source at one moment.

    Args:
        beside: whether the engine also reads configuration files next to a source that is a single file.

    Raises:
        UnknownFiles: the source has too many files.
        OSError: the file system failed.
    """

    def __init__(self, source: Source, *, beside: bool = False) -> None:
        self._part = source.part
        self.commit = ""
        self.branches = Listing()
        """The cache's references that select the commit, if they might have selected another one."""
        path = Path(source.name).absolute()
        if file_checks.exists(path):
            self.paths = [path]
            if found := hub.SNAPSHOT.fullmatch(str(path)):
                self.commit = found["commit"]
        else:
            self.paths = self._snapshots(source)
        self.grows = PULLED in path.parts or bool(self.commit and not hub.is_offline())
        """Whether the engine itself downloads files to this place."""
        self._has_safetensors = source.load_format in SAFETENSORS_FORMATS and any(
            file_checks.is_dir(each) and next(each.glob("*.safetensors"), None) for each in self.paths
        )
        self.listing = Listing(self.wants)
        for each in self.paths:
            self.listing.add(each)
        if beside and file_checks.is_file(path):
            for each in filter(file_checks.is_file, path.parent.iterdir()):
                shard = _SHARD_NUMBER.sub("", each.name) == _SHARD_NUMBER.sub("", path.name)
                if (shard or _BESIDE_FILE.fullmatch(each.name)) and self.wants(each.name):
                    self.listing.add(each)

    def wants(self, name: str) -> bool:
        """Return whether a file counts, given its relative path."""
        if is_harmless(name):
            return False
        if self._part is Part.CODE:
            return name.endswith(".py")
        if self._part is Part.NO_WEIGHTS:
            return not name.endswith((*WEIGHT_SUFFIXES, INDEX_SUFFIX))
        return not (self._has_safetensors and re.fullmatch(r"pytorch_model[-\w]*\.bin(\.index\.json)?", name))

    def _snapshots(self, source: Source) -> list[Path]:
        repositories = hub.repositories(source.name, source.download_dir)
        commits = dict.fromkeys(repositories, pinned := hub.pinned_commit(source.revision))
        if not pinned:
            branch = str(source.revision or "main")
            for each in repositories:
                commits[each] = hub.cached_commit(each, branch)
                if len(list((each / "snapshots").iterdir())) > 1:
                    self.branches.add(each / "refs" / branch)
        self.commit = pinned or "+".join(dict.fromkeys(filter(None, commits.values())))
        folders = (each / "snapshots" / commit for each, commit in commits.items() if commit)
        return [folder.absolute() for folder in folders if file_checks.is_dir(folder)]
