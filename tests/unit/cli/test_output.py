"""Commands that write files, where the file system is read-only. Root may write anywhere, so ``os.access`` is faked."""

import io
import os
import tarfile
import tempfile

import pytest

from p2pkv import cli
from p2pkv.cli.ops import support_bundle
from p2pkv.launch.ports import free_ports


@pytest.fixture(autouse=True)
def shared_memory(tmp_path, monkeypatch):
    (directory := tmp_path / "shm").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cli, "SHARED_MEMORY", str(directory))
    access = os.access
    monkeypatch.setattr(
        os, "access", lambda at, mode: str(at) == str(directory) if mode == os.W_OK else access(at, mode)
    )
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setenv("TMPDIR", "")
    monkeypatch.setattr(support_bundle, "examine", lambda _: [])
    return directory


def run(*arguments):
    with pytest.raises(SystemExit) as ended:
        cli.main(arguments)
    return ended.value.code


def bundle(*arguments):
    return run("support-bundle", "--agent", f"127.0.0.1:{free_ports(1)[0]}", *arguments)


def test_support_bundle_falls_back_to_shared_memory(shared_memory, capsys):
    assert bundle() == 0
    [path] = shared_memory.iterdir()
    assert str(path) in capsys.readouterr().out and path.stat().st_mode & 0o077 == 0


def test_standard_output_gets_only_the_archive(capsysbinary):
    assert bundle("-o", "-") == 0
    out, err = capsysbinary.readouterr()
    with tarfile.open(fileobj=io.BytesIO(out)) as archive:
        assert all(name.startswith("p2pkv-node-") for name in archive.getnames())
    assert b"left out" in err and b"left out" not in out


@pytest.mark.parametrize("command", [["sim", "--nodes", "2"], ["sim-cache", "--trace", "absent"]])
def test_plot_is_checked_before_the_run(command, shared_memory, capsys):
    assert run(*command, "--plot", "plot.svg") == 2
    assert f"Choose a path in {shared_memory}" in capsys.readouterr().err
