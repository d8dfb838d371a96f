"""Hashes the files of one source."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.connectors.identity.files import hub
from p2pkv.connectors.identity.files.folder import Listing, UnknownFiles
from p2pkv.connectors.identity.files.known_digests import known_or_computed
from p2pkv.connectors.identity.files.samples import READERS, sampled_digest, sampled_ranges, share_bytes, tensors_digest
from p2pkv.connectors.identity.files.source import INDEX_SUFFIX, Location
from p2pkv.connectors.identity.weights import WEIGHT_SUFFIXES, file_digests, weights_fingerprint

WHOLE_BYTES_MAX: Final = 128 << 20
"""Maximum total size of the files, other than the weights, that are probed in full. The smallest files come first."""
WHOLE_FILE_BYTES_MAX: Final = 64 << 20
SAMPLED_FILE_BYTES_MIN: Final = 1 << 20
"""Minimum size of a file that may be sampled. A smaller one may be a configuration, in which each byte matters."""
SAMPLES_MAX: Final = 16_384
"""The number of samples that all sampled files share, other than the weights."""

SAMPLING_DEFAULTS: Final = re.compile(
    r"_.*|transformers_version|do_sample|temperature|(top|min|typical)_[kp]|.*_penalty|.*_token_ids?|.*suppress_tokens"
    r"|(max|min)_(length|new_tokens)|num_beams|stop_strings|use_cache|cache_implementation|chat_format"
    r"|output_.*|return_dict.*|num_return_sequences"
)
"""The keys of ``generation_config.json`` that do not count. Others do: Llama 4 has an attention switch there."""
_CODE_REFERENCE: Final = re.compile(r'"([-.\w]+/[-.\w]+)--[.\w]+"')


class Content(NamedTuple):
    """The fingerprint of a source's weights ("" if it has none), and the digests of its other files by name.

    ``code`` has the Hub repositories from which its configuration files import classes.
    """

    weights: str
    files: dict[str, str]
    code: set[str]


class Probe(NamedTuple):
    """A way to detect changes of one file: by ``tensor_bytes`` of each tensor, by some ``samples``, or in full."""

    name: str
    size: int
    tensor_bytes: int = 0
    samples: int = 0

    @property
    def is_sampled(self) -> bool:
        """Whether the digest may omit parts of the file."""
        return bool(self.tensor_bytes or self.samples)

    def digest(self, file: Path) -> str:
        """Hash the file."""
        if self.tensor_bytes:
            return tensors_digest(file, self.name, self.tensor_bytes)
        if self.samples:
            return sampled_digest(file, self.name, self.samples)
        return _object_id(file, self.size)


def probes_of(listing: Listing) -> dict[str, Probe]:
    """Return a probe for each file by name. Together, they read a bounded number of bytes."""
    weights, _ = _weight_files(listing)
    probes = {name: Probe(name, size) for name, size in listing.sizes.items()}
    probes |= _other_probes(listing, _other_files(listing, weights))
    if sum(listing.sizes[name] for name in weights) > WHOLE_FILE_BYTES_MAX:
        with ThreadPoolExecutor(READERS, thread_name_prefix="p2pkv-files") as readers:
            tensor_count = sum(readers.map(lambda name: len(sampled_ranges(listing.files[name], name)), weights))
        for name in weights:
            probes[name] = Probe(name, listing.sizes[name], tensor_bytes=share_bytes(tensor_count))
    return probes


def content_of(location: Location, since_ns: int | None = None, *, is_sampled: bool = False) -> Content:
    """Hash the files of a location. Equal files give an equal result in any folder, and in any sharding of the weights.

    Args:
        since_ns: a time since which the caller will confirm that the files have not changed.
        is_sampled: whether samples suffice for the large files other than the weights.

    Raises:
        UnknownFiles: there are too many small files.
        OSError, ValueError: a file cannot be read.
    """
    listing = location.listing
    weights, unlisted = _weight_files(listing)
    others = _other_files(listing, weights)
    probes = _other_probes(listing, others)
    large = {name: listing.files[name] for name, probe in probes.items() if probe.is_sampled and not is_sampled}
    files = _digests(listing, [probe for name, probe in probes.items() if name not in large])
    lookup = functools.partial(known_or_computed, since_ns=since_ns)
    files |= file_digests(large, lookup)
    if location.commit:
        files |= _not_downloaded(location)
    if (generation := listing.files.get("generation_config.json")) is None or _only_samples(generation):
        files.pop("generation_config.json", None)
    texts = (_small_text(listing.files[name]) for name in others if re.fullmatch(r"[^/]*config\.json", name))
    return Content(
        weights_fingerprint({name: listing.files[name] for name in weights}, unlisted, lookup) if weights else "",
        dict(sorted(files.items())),
        {name for text in texts for name in code_repositories(text)},
    )


def code_repositories(text: str) -> list[str]:
    """Return the Hub repositories that an ``auto_map`` in a JSON text refers to."""
    return _CODE_REFERENCE.findall(text)


def _weight_files(listing: Listing) -> tuple[set[str], set[str]]:
    """Return the names of the main weight files, and those of them that an existing index does not list."""
    top = {name for name in listing.files if "/" not in name and name.endswith(WEIGHT_SUFFIXES)}
    indexed: set[str] = set()
    if index := listing.files.get("model.safetensors" + INDEX_SUFFIX):
        # The engine cannot use a malformed index either.
        with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError, RecursionError):
            indexed = set(json.loads(_small_text(index))["weight_map"].values()) & set(listing.files)
    weights = indexed | {name for name in top if name.endswith(".safetensors")} or top
    return weights, weights - indexed if indexed else set()


def _other_files(listing: Listing, weights: set[str]) -> list[str]:
    return [name for name in listing.files if name not in weights and name != "model.safetensors" + INDEX_SUFFIX]


def _other_probes(listing: Listing, names: list[str]) -> dict[str, Probe]:
    whole = set()
    budget = WHOLE_BYTES_MAX
    for size, name in sorted((listing.sizes[name], name) for name in names):
        if size <= min(budget, WHOLE_FILE_BYTES_MAX):
            whole.add(name)
            budget -= size
        elif size < SAMPLED_FILE_BYTES_MIN:
            raise UnknownFiles(
                "files_unknown",
                f"the model has more than {WHOLE_BYTES_MAX >> 20} MiB of small files, such as {listing.files[name]}. "
                "Move the model to its own folder.",
            )
    samples = max(1, SAMPLES_MAX // max(1, len(names) - len(whole)))
    return {name: Probe(name, listing.sizes[name], samples=0 if name in whole else samples) for name in names}


def _digests(listing: Listing, probes: list[Probe]) -> dict[str, str]:
    with ThreadPoolExecutor(READERS, thread_name_prefix="p2pkv-files") as readers:
        digests = readers.map(lambda probe: probe.digest(listing.files[probe.name]), probes)
        return {probe.name: digest for probe, digest in zip(probes, digests, strict=True)}


def _object_id(file: Path, size: int) -> str:
    """Return git's ID of a file, which the Hub also reports for files that have not been downloaded."""
    with file.open("rb") as stream:
        return hashlib.sha1(b"blob %d\0" % size + stream.read(size), usedforsecurity=False).hexdigest()


def _not_downloaded(location: Location) -> dict[str, str]:
    """Return digests that stand for the files that a snapshot lacks, since the engine may yet download them."""
    listed = {name: entry for path in location.paths for name, entry in hub.listed_files(path).items()}
    if not listed:
        return {"commit": location.commit} if location.grows else {}
    return {
        name: object_id
        for name, (size, object_id) in listed.items()
        if name not in location.listing.files and location.wants(name) and not name.endswith(INDEX_SUFFIX)
        if size <= WHOLE_FILE_BYTES_MAX or not name.endswith(WEIGHT_SUFFIXES)  # the weights have been loaded by now
    }


def _only_samples(generation_config: Path) -> bool:
    try:
        return all(map(SAMPLING_DEFAULTS.fullmatch, json.loads(_small_text(generation_config))))
    except (ValueError, TypeError, RecursionError):
        return False


def _small_text(file: Path) -> str:
    with file.open("rb") as stream:
        return stream.read(WHOLE_FILE_BYTES_MAX).decode(errors="replace")
