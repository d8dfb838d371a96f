"""Every file of a model counts unless it is harmless, and only if it has not changed since the engine started."""

from __future__ import annotations

import hashlib
import json
import mmap
import os
import random
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from huggingface_hub import constants

from p2pkv.connectors.identity import adapter_files
from p2pkv.connectors.identity.files import content, folder, model, mounts, record, watch
from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.model import FilesIdentity, ModelFiles, identify
from p2pkv.connectors.identity.files.record import Record
from p2pkv.connectors.identity.files.source import Part, Source
from p2pkv.connectors.identity.format_items import FORMAT_MAX, format_items
from tests.cluster.agents import eventually
from tests.unit.connectors.weight_files import safetensors

FIRST, SECOND = "1" * 40, "2" * 40


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    return tmp_path / "hub"


def write(path: Path, text: str = "x") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def make(path: Path, weights: bytes = b"w", processor: str = "{}") -> Path:
    write(path / "config.json", "{}")
    write(path / "preprocessor_config.json", processor)
    safetensors(path / "model.safetensors", {"norm": weights})
    return path


def push(cache: Path, commit: str, files: Path, name: str = "org/model") -> Path:
    """Move a repository's main branch to a new snapshot, whose files are links to blobs."""
    repository = cache / ("models--" + name.replace("/", "--"))
    (snapshot := repository / "snapshots" / commit).mkdir(parents=True)
    tree = {}
    for file in files.iterdir():
        data = file.read_bytes()
        blob = hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()
        tree[file.name] = {"size": len(data), "blob_id": blob}
        if not (repository / "blobs" / blob).exists():
            write(repository / "blobs" / blob).write_bytes(data)
        (snapshot / file.name).symlink_to(f"../../blobs/{blob}")
    write(repository / "trees" / f"{commit}.json", json.dumps({"files": tree}))
    write(repository / "refs" / "main", commit)
    return snapshot


def start(name: Path | str, *, stamps: bool = True, revision: str | None = None, **more: Any) -> Callable[[], Any]:
    """Record the files as a starting engine does. Return the function that identifies them afterwards."""
    files = ModelFiles(Source(str(name)), **more)
    before = Record.take([files.model, *files.others.values()] if stamps else [])
    before = msgspec.convert(msgspec.to_builtins(before), Record)  # as it reaches the engine's other processes
    if isinstance(name, Path):  # later changes must get a later timestamp
        clock = next(each for each in name.parents if each.name.startswith("test_")).with_suffix(".clock")
        eventually(lambda: write(clock).stat().st_ctime_ns > before.since_ns)
    return lambda: identify(files, before, revision)


def identity(name: Path | str, **more: Any) -> FilesIdentity:
    files = ModelFiles(Source(str(name), more.pop("commit", None), **more.pop("source", {})), **more)
    return identify(files, Record(time.time_ns(), {}), None)


@pytest.mark.parametrize(
    ("name", "item"),
    [
        ("video_preprocessor_config.json", "video_preprocessor_config.json"),
        ("modeling.py", "modeling.py"),
        ("license.py", "license.py"),
        ("mel_filters.pt", "mel_filters.pt"),
        ("audio/model.safetensors", "audio."),
        ("a=b,c\udcff", "a=b,c\udcff."),
    ],
)
def test_any_file_counts_and_is_named(tmp_path: Path, name: str, item: str) -> None:
    write(make(tmp_path / "a") / name, "1")
    write(make(tmp_path / "b") / name, "2")
    one, other = identity(tmp_path / "a"), identity(tmp_path / "b")
    assert [each for each in one.items if one.items[each] != other.items[each]] == [item]
    assert format_items("v", one.items).encode().count(b"=") == len(one.items)


def test_harmless_files_and_the_folder_do_not_count(tmp_path: Path) -> None:
    other = make(tmp_path / "b")
    for name in ("README.md", "LICENSE", ".git/HEAD", "original/x.pth", "chat_template.jinja", "pytorch_model.bin"):
        write(other / name)
    for name in ("runs/1/events.out.tfevents.1", "eval_results.json", "SHA256SUMS"):
        write(other / name)
    write(other / "generation_config.json", '{"temperature": 0.6, "eos_token_id": 2, "output_attentions": false}')
    os.mkfifo(other / "pipe")
    for name, target in (("broken", "nowhere"), ("loop", "loop"), ("up", ".")):
        (other / name).symlink_to(target)
    assert identity(make(tmp_path / "a")) == identity(other)
    write(other / "generation_config.json", '{"attn_temperature_tuning": true}')
    assert identity(tmp_path / "a") != identity(other)


def test_the_files_that_the_load_format_selects_count(tmp_path: Path) -> None:
    for name in "ab":
        write(make(tmp_path / name) / "pytorch_model.bin", name)
    one, other = (identity(tmp_path / name, source={"load_format": "npcache"}) for name in "ab")
    assert one != other


def test_the_index_selects_the_weights(tmp_path: Path) -> None:
    for name, used in (("a", "model.safetensors"), ("b", "new.safetensors")):
        safetensors(make(tmp_path / name) / "new.safetensors", {"norm": b"new"})
        write(tmp_path / name / "model.safetensors.index.json", json.dumps({"weight_map": {"norm": used}}))
    assert identity(tmp_path / "a").weights != identity(tmp_path / "b").weights


def test_a_link_to_a_subfolder_counts(tmp_path: Path) -> None:
    for name in "ab":
        for version in "ab":
            write(make(tmp_path / name) / version / "file", version)
        (tmp_path / name / "vision").symlink_to(name)
    assert identity(tmp_path / "a") != identity(tmp_path / "b")


def test_a_single_file_has_only_the_configuration_beside_it(tmp_path: Path) -> None:
    before = identity(file := write(tmp_path / "model.gguf"))
    write(tmp_path / "other.gguf")
    assert identity(file) == before
    write(tmp_path / "mmproj.gguf")
    assert identity(file) != before


def test_the_revision_option_replaces_only_the_weights(tmp_path: Path) -> None:
    finish = start(make(tmp_path / "a"), revision="v1")
    safetensors(tmp_path / "a/model.safetensors", {"norm": b"other"})
    assert finish() == start(make(tmp_path / "b"), revision="v1")()
    assert finish() != start(make(tmp_path / "c", processor="[]"), revision="v1")()


@pytest.mark.parametrize(("name", "load_format"), [("", "auto"), ("org/absent", "auto"), ("", "dummy")])
def test_unknown_weights_fail_a_check_with_a_hint(tmp_path: Path, name: str, load_format: str) -> None:
    with pytest.raises(UnknownFiles, match='option "revision"') as error:
        identity(name or tmp_path, source={"load_format": load_format})
    assert error.value.check == "weights_unknown"


def test_a_deeply_nested_file_counts_by_its_content(tmp_path: Path) -> None:
    generation_config = make(tmp_path / "model") / "generation_config.json"
    write(generation_config, "[" * 1_000_000)
    first = start(tmp_path / "model")()
    write(generation_config, "[" * 1_000_001)
    assert start(tmp_path / "model")() != first


def test_an_unexpected_error_fails_a_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(make(tmp_path / "model") / "generation_config.json", "{}")
    monkeypatch.setattr(content, "_only_samples", lambda path: 1 / 0)
    with pytest.raises(UnknownFiles, match="ZeroDivisionError"):
        start(tmp_path / "model")()


def test_further_sources_count_by_content(tmp_path: Path) -> None:
    def having(role: str, path: Path | str, part: Part = Part.ALL) -> FilesIdentity:
        return identity(tmp_path / "model", others={role: Source(str(path), part=part)})

    plain = identity(make(tmp_path / "model"))
    a, copy, b = make(tmp_path / "a", b"a"), make(tmp_path / "copy", b"a"), make(tmp_path / "b", b"b")
    assert having("draft", a) == having("draft", copy) != having("draft", b)
    assert having("tokenizer", a, Part.NO_WEIGHTS) == plain
    write(a / "tokenizer.json")
    assert having("tokenizer", a, Part.NO_WEIGHTS) != plain
    with pytest.raises(UnknownFiles, match="draft org/absent"):
        having("draft", "org/absent")


def test_code_from_another_repository_counts(tmp_path: Path, cache: Path) -> None:
    make(tmp_path / "model", processor='{"auto_map": {"AutoProcessor": "org/code--processing.Processor"}}')
    found = set()
    for commit in (FIRST, SECOND):
        push(cache, commit, write(tmp_path / "code/processing.py", commit).parent, "org/code")
        found.add(identity(tmp_path / "model", remote_code=True).items["remote_code"])
    assert len(found) == 2
    assert identity(tmp_path / "model", remote_code=True, code_revision=FIRST).items["remote_code"] in found


def test_a_partial_snapshot_equals_a_local_copy(tmp_path: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    for commit in (FIRST, SECOND):
        snapshot = push(cache, commit, make(tmp_path / commit, processor=commit))
        (snapshot / "preprocessor_config.json").unlink()  # the front end has yet to download it
        assert identity("org/model") == identity(snapshot) == identity(tmp_path / commit)
    shutil.rmtree(snapshot.parents[1] / "trees")
    assert identity("org/model", commit=FIRST) != identity("org/model", commit=SECOND)


def test_configuration_outside_the_download_dir_counts(tmp_path: Path, cache: Path) -> None:
    (push(cache, FIRST, make(tmp_path / "model")) / "model.safetensors").unlink()
    (push(tmp_path / "weights", FIRST, tmp_path / "model") / "preprocessor_config.json").unlink()
    write(cache / "models--org--model/snapshots" / FIRST / "preprocessor_config.json", "[]")
    found = identity("org/model", source={"download_dir": str(tmp_path / "weights")})
    assert found == identity(make(tmp_path / "model", processor="[]"))


def test_the_engines_own_download_is_no_change(tmp_path: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    finish = start("org/model")
    push(cache, FIRST, make(tmp_path / "model"))
    assert finish() == identity(tmp_path / "model")


def test_a_branch_that_moves_is_a_change_unless_resolved(tmp_path: Path, cache: Path) -> None:
    class Resolved(str):
        resolved = FIRST

    push(cache, FIRST, make(tmp_path / "old"))
    before = Record.take([Source("org/model")])
    start(tmp_path / "old")
    push(cache, SECOND, make(tmp_path / "new", b"new"))
    with pytest.raises(UnknownFiles, match="refs/main"):
        identify(ModelFiles(Source("org/model")), before, None)
    assert identify(ModelFiles(Source("org/model", Resolved("main"))), before, None) == identity(tmp_path / "old")


def overwrite(root: Path) -> None:
    before = (file := root / "v1/model/model.safetensors").stat()
    safetensors(file, {"norm": b"n"})
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def flip(root: Path, *targets: str) -> None:
    for target in targets:
        (root / "next").symlink_to(target)
        (root / "next").rename(root / "current")


def swap(root: Path, inner: str, times: int) -> None:
    for old, new in [("v1", "away"), ("v2", "v1"), ("away", "v2")] * times:
        (root / old / inner).parent.mkdir(exist_ok=True)
        (root / old / inner).rename(write(root / new / ".keep").parent / inner if inner else root / new)


CHANGES: dict[str, Callable[[Path], object]] = {
    "replace": lambda root: (root / "v2/model/model.safetensors").rename(root / "v1/model/model.safetensors"),
    "overwrite": overwrite,
    "processor": lambda root: write(root / "v1/model/preprocessor_config.json", "[]"),
    "add": lambda root: write(root / "v1/model/new/file"),
    "add and remove": lambda root: write(root / "v1/model/extra.safetensors").unlink(),
    "remove": lambda root: (root / "v1/model/preprocessor_config.json").unlink(),
    "remove all": lambda root: shutil.rmtree(root / "v1"),
    "flip": lambda root: flip(root, "v2"),
    "flip and back": lambda root: flip(root, "v2", "v1"),
    "swap and back": lambda root: swap(root, "model", 2),
    "swap above": lambda root: swap(root, "", 1),
    "swap above and back": lambda root: swap(root, "", 2),
}


@pytest.mark.parametrize("stamps", [True, False])
@pytest.mark.parametrize("change", CHANGES)
def test_files_that_change_during_the_start_identify_nothing(tmp_path: Path, change: str, stamps: bool) -> None:
    make(tmp_path / "v1/model")
    make(tmp_path / "v2/model", b"n")
    flip(tmp_path, "v1")
    finish = start(tmp_path / "current/model", stamps=stamps)
    assert finish()
    CHANGES[change](tmp_path)
    with pytest.raises(UnknownFiles) as error:
        finish()
    assert error.value.check == "files_changed"


@pytest.mark.parametrize("stamps", [True, False])
def test_harmless_changes_during_the_start_are_ignored(tmp_path: Path, stamps: bool) -> None:
    finish = start(make(tmp_path / "model"), stamps=stamps)
    for name in ("model/README.md", "model/__pycache__/x.pyc", "neighbor/config.json"):
        write(tmp_path / name)
    assert finish() == identity(tmp_path / "model")


def hide_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all changes look like those that another host makes on a network file system."""
    monkeypatch.setattr(watch.Watch, "read", lambda self: watch.Observed())


@pytest.fixture(params=["this host", "another host"])
def any_host(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "another host":
        hide_events(monkeypatch)


def shell(command: str, directory: Path) -> None:
    subprocess.run(["sh", "-ec", command], cwd=directory, check=True)


@pytest.mark.parametrize("change", sorted(CHANGES.keys() - {"add and remove"}))
def test_changes_by_another_host_identify_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    hide_events(monkeypatch)
    test_files_that_change_during_the_start_identify_nothing(tmp_path, change, stamps=True)


METADATA_CHANGES = {
    "same mode": "chmod -R u+rX .",
    "mode of one file": "chmod o+x current/config.json",
    "fsGroup": 'chgrp -hR "$(id -g)" .; chmod -R g+rwX .; find . -type d -exec chmod g+s {} +',
    "hard links": "cp -alL current backup",
    "lock": "touch current/.lock",
    "temporary lock": "touch current/.lock; rm current/.lock",
    "locked chmod": "touch .lock current/.lock; chmod -R u+rX .; rm .lock current/.lock",
}


@pytest.mark.usefixtures("any_host")
@pytest.mark.parametrize("in_hub", [False, True])
@pytest.mark.parametrize("change", METADATA_CHANGES)
def test_changes_of_metadata_are_ignored(tmp_path: Path, cache: Path, change: str, in_hub: bool) -> None:
    files = make(tmp_path / "model")
    write(files / "name\udcff")
    if in_hub:
        push(cache, FIRST, make(tmp_path / "old", b"old"))
        files = push(cache, SECOND, files)
    flip(tmp_path, str(files))
    engines = [start("org/model" if in_hub else files), start(tmp_path / "current")]
    expected = identity(files)
    shell(METADATA_CHANGES[change], tmp_path)
    assert [finish() for finish in engines] == [expected, expected]


@pytest.mark.parametrize("names", ["model.safetensors", "*"])
def test_a_write_that_another_host_undoes_is_seen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: str) -> None:
    hide_events(monkeypatch)
    make(tmp_path / "other", b"x")
    finish = start(make(tmp_path / "model"))
    shell(f"cp -a model saved; cp -p other/{names} model; cp -p saved/{names} model", tmp_path)
    with pytest.raises(UnknownFiles, match="changed"):
        finish()


@pytest.mark.parametrize(
    "command", ["touch --no-dereference model/*", "chmod u+r model/config.json", "ln model/config.json link; rm link"]
)
def test_a_touch_on_a_local_file_system_is_ignored(tmp_path: Path, command: str) -> None:
    if mounts.file_system_of(str(tmp_path)) not in mounts.LOCAL:
        pytest.skip("the temporary directory is not on a known local file system")
    finish = start(make(tmp_path / "model"))
    shell(command, tmp_path)
    assert finish() == identity(tmp_path / "model")


@pytest.mark.usefixtures("any_host")
@pytest.mark.parametrize("sampled", [False, True])
def test_a_chmod_does_not_hide_new_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sampled: bool) -> None:
    if sampled:
        monkeypatch.setattr(content, "WHOLE_FILE_BYTES_MAX", 8)
    finish = start(make(tmp_path / "v1/model"))
    shell("chmod -R g+w .", tmp_path)
    assert finish()
    overwrite(tmp_path)
    with pytest.raises(UnknownFiles, match=r"model\.safetensors changed"):
        finish()


def test_a_write_through_a_mapping_is_seen_between_the_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content, "WHOLE_FILE_BYTES_MAX", 8)
    file = make(tmp_path / "model", bytes(1 << 20)) / "model.safetensors"
    finish = start(file.parent)
    with file.open("r+b") as stream, mmap.mmap(stream.fileno(), 0) as mapping:
        mapping[100_000] = 1
    with pytest.raises(UnknownFiles, match=r"model\.safetensors changed"):
        finish()


def test_a_write_through_a_mapping_is_seen_although_it_is_undone(tmp_path: Path) -> None:
    file = make(tmp_path / "model") / "model.safetensors"
    before = file.stat()
    finish = start(file.parent)
    with file.open("r+b") as stream, mmap.mmap(stream.fileno(), 0) as mapping:
        for _ in range(2):
            mapping[-1] ^= 1
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(UnknownFiles, match=r"model\.safetensors changed"):
        finish()


def test_opening_a_file_for_writing_is_no_change(tmp_path: Path) -> None:
    files = make(tmp_path / "model")
    expected = start(files)()
    finish = start(files)
    (files / "model.safetensors").open("r+b").close()
    assert finish() == expected


def test_a_write_that_is_undone_is_seen_by_the_engines_other_processes(tmp_path: Path) -> None:
    files = make(tmp_path / "model")
    before = Record.take([Source(str(files))])
    shell("cp -p model/config.json saved; echo new > model/config.json; cp -p saved model/config.json", tmp_path)
    code = f"from {watch.__name__} import Watch; print(*{before.watch!r}.read().changed)"
    eventually(lambda: b"config.json" in subprocess.check_output([sys.executable, "-c", code]), 60)
    with pytest.raises(UnknownFiles, match=r"config\.json changed"):
        before.check_source(Source(str(files)))


def test_a_file_that_was_not_hashed_in_time_must_stay_untouched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "HASH_TIMEOUT_S", 0)
    finish = start(make(tmp_path / "model"))
    assert finish()
    shell("chmod -R g+w .", tmp_path)
    with pytest.raises(UnknownFiles, match="or its metadata"):
        finish()


def test_a_source_that_is_found_later_is_recorded_unless_it_has_changed(tmp_path: Path) -> None:
    kept = Source(str(make(tmp_path / "kept")))
    changed = Source(str(make(tmp_path / "v1/model")))
    before = Record.take([])
    start(tmp_path / "kept")
    overwrite(tmp_path)
    before = before.extended([kept, changed])
    shell("chmod -R g+w .", tmp_path)
    before.check_source(kept)
    with pytest.raises(UnknownFiles):
        before.check_source(changed)


@pytest.mark.parametrize(
    ("command", "is_known"), [("chmod g+w a", True), ("cp -p a b; printf y > a; touch -r b a", False)]
)
def test_only_a_write_during_its_read_makes_an_adapter_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, is_known: bool
) -> None:
    expected = adapter_files.content_digest([write(tmp_path / "copy/a")])
    start(write(tmp_path / "a"))
    file_digest = hashlib.file_digest

    def read_and_change(stream: Any, algorithm: str) -> Any:
        digest = file_digest(stream, algorithm)
        shell(command, tmp_path)
        return digest

    monkeypatch.setattr(hashlib, "file_digest", read_and_change)
    assert adapter_files.content_digest([tmp_path / "a"]) == (expected if is_known else "")


@pytest.fixture
def sidecar(tmp_path: Path) -> Iterator[Path]:
    """The path of ``v1`` through a process that has mounted it in a namespace of its own, as KServe's modelcar does."""
    make(tmp_path / "v1/model")
    make(tmp_path / "image/model", b"what the link's text names")
    script = "mount --bind v1 image && echo mounted && exec cat"
    command = ["unshare", "-Urm" if os.geteuid() else "-m", "sh", "-c", script]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        if not process.stdout.readline():
            pytest.skip("cannot create a mount namespace")
        yield Path(f"/proc/{process.pid}/root{tmp_path}/image")


@pytest.mark.parametrize("stamps", [True, False])
def test_a_model_in_another_mount_namespace_is_read_there(tmp_path: Path, sidecar: Path, stamps: bool) -> None:
    flip(tmp_path, str(sidecar / "model"))
    finish = start(tmp_path / "current", stamps=stamps)
    assert finish() == identity(tmp_path / "v1/model")
    assert Source(str(tmp_path / "current")).model_name == "model"
    overwrite(tmp_path)
    with pytest.raises(UnknownFiles):
        finish()


def test_a_descriptor_leads_to_a_hub_snapshot(tmp_path: Path, cache: Path) -> None:
    descriptor = os.open(push(cache, FIRST, make(tmp_path / "model")), os.O_RDONLY)
    try:
        assert start(f"/dev/fd/{descriptor}")() == identity(tmp_path / "model")
    finally:
        os.close(descriptor)


def test_the_identity_stays_the_same_in_later_releases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content, "WHOLE_FILE_BYTES_MAX", 1 << 20)
    make(tmp_path, random.Random(0).randbytes(300_000))
    os.truncate(write(tmp_path / "large.dat"), 2 << 20)
    assert identity(tmp_path) == (
        "weights-9f826ff399522addab22018fd6d8d927",
        {"config.json": "797aba37c82e", "preprocessor_config.json": "f4882b8d2ec9", "large.dat": "c028ac8d9305"},
    )


@pytest.mark.parametrize(
    "name", ["model/model.safetensors", "model/audio/model.safetensors", "model/mmproj.gguf", "draft/model.safetensors"]
)
def test_one_byte_of_any_large_file_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(content, "WHOLE_FILE_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(content, "SAMPLES_MAX", 4)
    others = {"draft_model": Source(str(make(tmp_path / "draft")))}
    make(tmp_path / "model")
    tensor = bytearray(2 << 20)
    safetensors(write(tmp_path / name), {"projection": tensor})
    original = identity(tmp_path / "model", others=others)
    tensor[123_456] = 1
    safetensors(tmp_path / name, {"projection": tensor})
    assert identity(tmp_path / "model", others=others) != original


def test_a_blob_that_was_edited_in_the_hub_cache_counts_by_its_content(tmp_path: Path, cache: Path) -> None:
    snapshot = push(cache, FIRST, make(tmp_path / "original", b"a"))
    safetensors(snapshot / "model.safetensors", {"norm": b"b"})
    assert identity("org/model") == identity(make(tmp_path / "edited", b"b")) != identity(tmp_path / "original")


def test_new_weights_change_their_stamps(tmp_path: Path) -> None:
    source = Source(str(make(tmp_path / "v1/model")))
    before = model.weight_stamps(source)
    start(tmp_path / "v1/model")
    assert model.weight_stamps(source) == before
    overwrite(tmp_path)
    assert model.weight_stamps(source) != before


def test_a_harmless_change_does_not_hide_a_removal(tmp_path: Path) -> None:
    finish = start(make(tmp_path / "model"))
    (tmp_path / "model/preprocessor_config.json").unlink()
    write(tmp_path / "model/README.md")
    with pytest.raises(UnknownFiles, match="preprocessor_config"):
        finish()


def test_stamps_do_not_depend_on_the_file_servers_clock(tmp_path: Path) -> None:
    files = ModelFiles(Source(str(make(tmp_path / "model"))))
    before = Record.take([files.model])
    assert identify(files, before._replace(since_ns=0), None)
    write(tmp_path / "model/config.json", "changed")
    with pytest.raises(UnknownFiles):
        identify(files, before._replace(since_ns=1 << 62), None)


def test_a_record_without_stamps_dates_from_the_start_of_the_process() -> None:
    code = f"import time, {record.__name__} as r; print(r.Record.at_process_start().since_ns, time.time_ns())"
    launched_ns = time.time_ns()
    since_ns, running_ns = map(int, subprocess.check_output([sys.executable, "-c", code]).split())
    assert launched_ns < since_ns < running_ns + folder.TICK_NS


def test_huge_stray_files_are_recorded_within_a_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content, "SAMPLES_MAX", 1024)
    for number in range(100):
        os.truncate(write(make(tmp_path) / f"stray/{number}.bin"), 1 << 36)
    read, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda fd, size, at: read.append(size) or pread(fd, size, at))
    assert len(Record.take([Source(str(tmp_path))]).digests) == 103
    assert sum(read) <= 1025 * 4096


@pytest.mark.parametrize(("module", "limit"), [(folder, "ENTRIES_MAX"), (content, "WHOLE_BYTES_MAX")])
def test_too_many_files_identify_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: Any, limit: str
) -> None:
    monkeypatch.setattr(module, limit, 2)
    with pytest.raises(UnknownFiles, match="its own folder"):
        start(make(tmp_path / "model"))()


def test_a_mount_that_hangs_identifies_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ended = threading.Event()
    monkeypatch.setattr(model, "READ_TIMEOUT_S", 0.01)
    monkeypatch.setattr(model, "content_of", lambda *_, **__: ended.wait())
    with pytest.raises(UnknownFiles, match="no response"):
        identity(make(tmp_path))
    ended.set()


def test_items_that_do_not_fit_still_count() -> None:
    items = {f"file{number}.json": "0" * 12 for number in range(100)}
    one, other = format_items("v", items), format_items("v", items | {"file99.json": "1"})
    assert len(one) <= FORMAT_MAX
    assert one.startswith("v/file0.json=0")
    assert one != other
