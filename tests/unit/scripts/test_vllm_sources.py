"""The scripts that fetch and test a vLLM version, against a package index on loopback."""

import functools
import hashlib
import http.server
import os
import subprocess
import sys
import tarfile
import threading
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[3] / "scripts"
SOURCES = (sys.executable, SCRIPTS / "vllm_sources.py")


@pytest.fixture
def run(tmp_path):
    (project := tmp_path / "vllm").mkdir()
    links = []
    for version in ("0.32.0", "0.99.0", "0.100.0", "0.101.0", "0.102.0rc1"):
        with tarfile.open(path := project / f"vllm-{version}.tar.gz", "w:gz") as archive:
            archive.addfile(tarfile.TarInfo(f"vllm-{version}/vllm/__init__.py"))
        digest = hashlib.sha256(b"" if version == "0.99.0" else path.read_bytes()).hexdigest()
        yanked = 'data-yanked=""' if version == "0.101.0" else ""
        links.append(f'<a href="{path.name}#sha256={digest}" {yanked}>{path.name}</a>')
    (project / "index.html").write_text("".join(links))
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        env = os.environ | {"PIP_INDEX_URL": f"http://127.0.0.1:{server.server_port}", "VLLM_SOURCES": str(tmp_path)}
        env |= {"PYTHON": sys.executable, "VLLM_PYTHON": sys.executable}
        yield lambda *command: subprocess.run(command, env=env, capture_output=True, text=True, timeout=100)
        server.shutdown()


def test_newest_final_release_is_found_and_unpacked_without_a_pin(run, tmp_path):
    assert run(*SOURCES, "--print-newest").stdout == "0.100.0\n"
    assert run(*SOURCES, "--into", tmp_path, "0.100.0").returncode == 0
    assert (tmp_path / "0.100.0" / "vllm" / "__init__.py").exists()


@pytest.mark.parametrize(
    ("version", "cause"),
    [
        ("0.98.0", "no source archive"),
        ("0.99.0", "does not match its hash"),  # the index's
        ("0.32.0", "does not match its hash"),  # the pinned one
        ("0.100.0", "while loading conftest"),  # an empty package
    ],
)
@pytest.mark.long
def test_version_that_cannot_be_tested_is_a_failure(run, version, cause):
    done = run(SCRIPTS / "test-vllm-version.sh", version)
    assert done.returncode != 0 and cause in done.stdout + done.stderr
