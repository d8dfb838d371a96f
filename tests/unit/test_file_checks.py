"""A file whose status cannot be read never counts as absent, on any Python."""

import errno
import os
from contextlib import closing

import pytest

from p2pkv import file_checks
from p2pkv.cli.output import check_writable
from p2pkv.connectors.identity.files.source import Location, Source
from p2pkv.errors import InvalidArgument
from p2pkv.store import disk_startup
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_files import DiskFault
from p2pkv.store.journal import Journal

CHECKS = (file_checks.exists, file_checks.is_file, file_checks.is_dir)


@pytest.fixture
def break_stat(monkeypatch):
    """Return a function that makes ``os.stat`` fail for a path, as a damaged disk does."""
    real_stat = os.stat

    def break_for(broken):
        def stat(path, **options):
            if str(path) == str(broken):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return real_stat(path, **options)

        monkeypatch.setattr(os, "stat", stat)

    return break_for


def test_checks_tell_files_from_directories_and_missing_paths(tmp_path):
    file = tmp_path / "file"
    file.touch()
    assert [check(file) for check in CHECKS] == [True, True, False]
    assert [check(tmp_path) for check in CHECKS] == [True, False, True]
    for missing in tmp_path / "missing", file / "below", tmp_path / "a\0b":
        assert [check(missing) for check in CHECKS] == [False, False, False]


def test_the_newest_journal_is_not_left_out(tmp_path, break_stat):
    (tmp_path / "journal-00000001").touch()
    (tmp_path / "journal-00000002").touch()
    break_stat(tmp_path / "journal-00000002")
    with pytest.raises(OSError, match="Input/output"):
        Journal(tmp_path)


def test_a_disk_that_may_have_missed_deletions_is_not_trusted(tmp_path, break_stat):
    marker = tmp_path / "absent-1"
    break_stat(marker)
    with closing(DiskStore.open(tmp_path / "disk", 16 << 20)) as disk, pytest.raises(DiskFault):
        disk_startup._empty_if_returned(disk, [marker])


def test_a_models_file_is_not_left_out_of_its_identity(tmp_path, break_stat):
    (tmp_path / "model.gguf").touch()
    (tmp_path / "config.json").touch()
    break_stat(tmp_path / "config.json")
    with pytest.raises(OSError, match="Input/output"):
        Location(Source(str(tmp_path / "model.gguf")), beside=True)


def test_an_output_file_with_too_long_a_name_is_refused_at_once(tmp_path):
    with pytest.raises(InvalidArgument, match="cannot be written"):
        check_writable(tmp_path / ("x" * 300), "--out")
