"""The table of private names matches this version of vLLM, and has every such name that the connectors use."""

import re
import warnings
from pathlib import Path

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from p2pkv.connectors.vllm.common import name_check, source_names, versions

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.common.private_names import BY_NAME, NO_GUARD, TABLE
from tests.vllm.name_uses import fragile_names

ROOT = Path(__file__).parents[2]
CONNECTORS = ROOT / "p2pkv" / "connectors"
FILES = [*CONNECTORS.glob("vllm/**/*.py"), *CONNECTORS.glob("vllm_*.py")]
SOURCES = [path.read_text() for path in FILES if path.name != "private_names.py"]
ROWS = [row for reliance in TABLE for row in reliance.names]
LISTED = {name for row in ROWS for name in row.names.split()}
NOT_LISTED = {
    "Python": "self name value _fields _replace _getframe",
    "PyTorch": "_buffers _non_persistent_buffers_set _is_amx_tile_supported",
    "Hugging Face and Pydantic": """auto_map model_type rope_parameters original_max_position_embeddings to_dict
        _commit_hash _name_or_path get_default""",
    "p2pkv": "_at layouts staging stream synthetic_requests",
    "parts of names": "_config DFlash TritonAttention",
}


def test_vllm_has_every_listed_name():
    assert [name for reliance in TABLE for name in name_check.missing_names(reliance)] == []


def test_every_fragile_name_is_listed():
    used = {name for source in SOURCES for name in fragile_names(source) if not name.startswith(("__", "p2pkv_"))}
    modules = {row.place for row in ROWS}
    others = {name for names in NOT_LISTED.values() for name in names.split()}
    assert used - LISTED - modules - others == set(), "add vLLM's names to private_names.py, and others to NOT_LISTED"


def test_every_listed_name_and_check_is_in_use():
    text = "\n".join(SOURCES)
    assert LISTED - set(re.findall(r"\w+", text)) == set()
    checks = {BY_NAME, NO_GUARD, *re.findall(r'(?:checking|CheckFailed)\(\s*"(\w+)"', text)}
    assert {reliance.check for reliance in TABLE} - checks == set()
    assert [row for row in ROWS if row.until and not versions.OLDEST <= row.until < versions.NEWEST] == []


@pytest.mark.parametrize(
    "source",
    [
        "self._scheduler._new",
        "hooks = [(pool, '_new')]",
        "from vllm.v1 import _new",
        "getattr(request, 'new', None)",
        "hasattr(request, 'new')",
        "find_in_callers('new', bool)",
        "type(executor).__name__ == 'new'",
        "method in ('new',)",
    ],
)
def test_scan_finds_each_kind_of_use(source):
    assert fragile_names(source) in ({"new"}, {"_new"})


@pytest.mark.parametrize(
    ("name", "affected"),
    [("self._inflight_prefills", {"paged", "offloading"}), ("reset_successful", {"offloading"})],
)
def test_rename_fails_the_check_of_the_connectors_that_need_the_name(tmp_path, monkeypatch, name, affected):
    original = source_names.PACKAGE / "v1/core/sched/scheduler.py"
    renamed = tmp_path / "scheduler.py"
    renamed.write_text(original.read_text().replace(name, f"{name}_v2"))
    read = source_names._names_by_scope
    monkeypatch.setattr(source_names, "_names_by_scope", lambda path: read(renamed if path == original else path))
    for connector in affected:
        with pytest.raises(CheckFailed, match=name.removeprefix("self.")):
            name_check.check_private_names(connector)
    for connector in {"paged", "offloading"} - affected:
        name_check.check_private_names(connector)


@pytest.mark.skipif(versions.RELEASE < (0, 32), reason="vLLM does not label hits yet")
def test_moved_hit_sources_fail_the_check_instead_of_the_first_hit(monkeypatch):
    moved = source_names.PACKAGE / "v1/metrics/cache_hit_source.py"
    read = source_names._names_by_scope
    monkeypatch.setattr(source_names, "_names_by_scope", lambda path: {} if path == moved else read(path))
    with pytest.raises(CheckFailed, match="CacheHitSource"):
        name_check.check_private_names("paged")


@pytest.mark.parametrize("version", ["0.1.dev1+g0123abc", "dev"])
def test_untagged_build_is_identified_by_its_source(version):
    assert versions.release_of(version) == versions.RELEASE


def test_nightly_build_may_lack_what_the_next_release_removes(monkeypatch):
    major, minor = versions.RELEASE
    monkeypatch.setattr(name_check, "RELEASE", (major, minor - 1))
    monkeypatch.setattr(name_check, "IS_DEVELOPMENT_BUILD", True)
    assert [name for reliance in TABLE for name in name_check.missing_names(reliance)] == []


def test_supported_versions_are_the_pinned_ones():
    pins = re.findall(r"^vllm==(\S+)", (ROOT / "requirements/vllm-sources.txt").read_text(), re.MULTILINE)
    assert versions.release_of(pins[0]) == versions.NEWEST
    assert versions.release_of(pins[-1]) == versions.OLDEST
    assert versions.SUPPORTED in (ROOT / "docs/choosing-a-connector.md").read_text()
