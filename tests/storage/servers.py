"""Local S3 (moto), Azure (Azurite) and Redis servers for the shared storage tests."""

from __future__ import annotations

import base64
import email.utils
import hmac
import os
import re
import shutil
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.agents import eventually

ROOT = Path(__file__).parents[2]
S3_PYTHON = ROOT / os.environ.get("VENV_S3", ".venv-s3") / "bin" / "python"
AZURITE = ROOT / os.environ.get("VENV_AZURITE", ".venv-azurite") / "node_modules/azurite/dist/src/blob/main.js"
BUCKET = "kv-blocks"
AZURE_ACCOUNT = "account"
AZURE_KEY = base64.b64encode(b"test").decode()
_MOTO = """
import sys
from moto.server import ThreadedMotoServer
server = ThreadedMotoServer(ip_address="127.0.0.1", port=int(sys.argv[1]), verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
"""


@contextmanager
def s3_server(port: int = 0) -> Iterator[dict[str, str]]:
    """Start an S3 server with an empty bucket, and yield the environment variables for connecting to it."""
    if not S3_PYTHON.exists():
        pytest.skip(f"NOT TESTED: no {S3_PYTHON} here (make test)")
    server = subprocess.Popen(
        [S3_PYTHON, "-c", _MOTO, str(port)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    assert server.stdin is not None and server.stdout is not None
    try:
        url = f"http://127.0.0.1:{int(server.stdout.readline())}"
        urllib.request.urlopen(urllib.request.Request(f"{url}/{BUCKET}", method="PUT"), timeout=30).close()
        yield {
            "AWS_ENDPOINT_URL": url,
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_REGION": "us-east-1",
        }
    finally:
        server.stdin.close()
        server.stdout.close()
        server.terminate()
        server.wait(30)


@contextmanager
def azure_server(directory: Path) -> Iterator[str]:
    """Start Azurite with an empty container and without telemetry, and yield its URL."""
    node = shutil.which("node")
    if node is None or not AZURITE.exists():
        pytest.skip("NOT TESTED: no Node.js or no Azurite here (make azurite)")
    options = ["--blobHost=127.0.0.1", "--blobPort=0", "--inMemoryPersistence", "--disableTelemetry", "--silent"]
    environment = {"AZURITE_ACCOUNTS": f"{AZURE_ACCOUNT}:{AZURE_KEY}"}
    with subprocess.Popen(
        [node, AZURITE, *options], cwd=directory, env=environment, stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            announcements = (re.search(r"listens on (\S+)", line) for line in server.stdout or ())
            url = next(found[1] for found in announcements if found)
            _create_container(url)
            yield url
        finally:
            server.kill()


def _create_container(url: str) -> None:
    """Create the container with a request that the account's key signs. The storage library has no such call."""
    headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    path = f"/{AZURE_ACCOUNT}/{BUCKET}"
    standard_headers = [""] * 11
    own_headers = [f"{name}:{value}" for name, value in headers.items()]
    signed = "\n".join(["PUT", *standard_headers, *own_headers, f"/{AZURE_ACCOUNT}{path}", "restype:container"])
    signature = base64.b64encode(hmac.digest(base64.b64decode(AZURE_KEY), signed.encode(), "sha256")).decode()
    headers["authorization"] = f"SharedKey {AZURE_ACCOUNT}:{signature}"
    request = urllib.request.Request(f"{url}{path}?restype=container", headers=headers, method="PUT")
    urllib.request.urlopen(request, timeout=30).close()


def redis_program() -> str:
    return shutil.which("redis-server") or pytest.skip("NOT TESTED: no redis-server (apt-get install redis-server)")


class RedisServer:
    """A context manager for a Redis server that listens on a Unix socket in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self.socket = directory / "redis.sock"
        self.url = f"unix://{self.socket}"
        self._command = [
            redis_program(),
            "--port",
            "0",
            "--unixsocket",
            str(self.socket),
            "--save",
            "",
            "--dir",
            str(directory),
        ]
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> RedisServer:
        self.start()
        return self

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL)
        eventually(self._listens)

    def _listens(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self.socket)) == 0

    def stop(self) -> None:
        """Stop the server, discarding its data."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait(30)
            self._process = None
            self.socket.unlink(missing_ok=True)

    def __exit__(self, *_: object) -> None:
        self.stop()
