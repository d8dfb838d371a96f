"""The commands of p2pkv-benchmarks, if that is missing or of another version."""

import importlib.metadata
from unittest import mock

import pytest

from p2pkv.cli import main

MISSING = mock.Mock(side_effect=importlib.metadata.PackageNotFoundError)
OUTDATED = mock.Mock(return_value="1.0.0")


def fail(capsys, line):
    with pytest.raises(SystemExit, match="2"):
        main(line.split())
    return capsys.readouterr().err


@pytest.mark.parametrize("line", ["sim", "demo", "bench idle --help", "bench fleet --system unknown"])
@pytest.mark.parametrize(("version", "installed"), [(MISSING, "none"), (OUTDATED, "1.0.0")])
def test_a_benchmark_names_its_install_step(monkeypatch, capsys, line, version, installed):
    monkeypatch.setattr(importlib.metadata, "version", version)
    error = fail(capsys, line)
    assert f"installed={installed}" in error
    assert "pip install ./benchmarks" in error


def test_a_fleet_of_running_engines_needs_no_install_step(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(importlib.metadata, "version", MISSING)
    assert "no measurements to add to" in fail(capsys, f"bench fleet --engines a=127.0.0.1:1 --add --out {tmp_path}")
