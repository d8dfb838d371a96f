"""A real Kubernetes API server and etcd on loopback. It validates and stores objects, but runs no pods.

with ApiServer() as server:
    helm("install", ..., env=server.environment)
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import ssl
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from p2pkv.launch.ports import free_ports
from tests.helm.charts import program

READY_S = 90.0


class ApiServer:
    """Context manager that runs the server. ``environment`` points helm and kubectl at this server only."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="p2pkv-api-"))
        self.environment = os.environ | {"KUBECONFIG": str(self.directory / "config"), "HOME": str(self.directory)}
        self._token = secrets.token_hex(16)
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> ApiServer:
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self._processes):
            process.kill()
            process.wait(20)
        shutil.rmtree(self.directory, ignore_errors=True)

    def _start(self) -> None:
        etcd, peer, port = free_ports(3)
        self.url = f"https://127.0.0.1:{port}"
        key = self.directory / "accounts.pem"
        accounts = rsa.generate_private_key(public_exponent=65_537, key_size=2_048)
        encoded = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        key.write_bytes(accounts.private_bytes(*encoded))
        (self.directory / "tokens").write_text(f'{self._token},admin,1,"system:masters"\n')
        (self.directory / "config").write_text(yaml.safe_dump(self._kubeconfig()))
        self._run(
            program("etcd"), f"--data-dir={self.directory}/etcd", "--unsafe-no-fsync",
            f"--listen-client-urls=http://127.0.0.1:{etcd}", f"--advertise-client-urls=http://127.0.0.1:{etcd}",
            f"--listen-peer-urls=http://127.0.0.1:{peer}", f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
            f"--initial-cluster=default=http://127.0.0.1:{peer}",
        )  # fmt: skip
        self._run(
            program("kube-apiserver"), f"--etcd-servers=http://127.0.0.1:{etcd}", "--bind-address=127.0.0.1",
            f"--secure-port={port}", f"--cert-dir={self.directory}/certificates", "--authorization-mode=RBAC",
            f"--token-auth-file={self.directory}/tokens", "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/16",
        )  # fmt: skip
        deadline = time.monotonic() + READY_S
        while not self._ready():
            assert all(process.poll() is None for process in self._processes), self.log()
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.1)

    def _run(self, *command: str) -> None:
        with open(self.directory / "log", "ab") as log:
            self._processes.append(
                subprocess.Popen(command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            )

    def _kubeconfig(self) -> dict[str, Any]:
        cluster = {"server": self.url, "insecure-skip-tls-verify": True}
        return {
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "default"}}],
        }  # fmt: skip

    def _ready(self) -> bool:
        try:
            return bool(self.get("/api/v1/namespaces/default"))
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False

    def get(self, path: str) -> dict[str, Any]:
        """Return the object stored at an API path."""
        request = urllib.request.Request(self.url + path, headers={"Authorization": f"Bearer {self._token}"})
        unverified = ssl._create_unverified_context()  # the certificate is self-signed
        with urllib.request.urlopen(request, timeout=10, context=unverified) as response:
            found: dict[str, Any] = json.load(response)
            return found

    def log(self) -> str:
        """Return the end of the combined log of etcd and the API server."""
        return (self.directory / "log").read_text(errors="replace")[-4_000:]
