"""Tests that the commands in docs/security.md rotate the key of a running cell without disconnecting any agent.

``ssh`` and ``kubectl`` are mocked as shell functions, so nothing leaves this machine. Each node is a directory, and a
Secret is delivered by swapping a symlink, as the kubelet does.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.tls import Tls
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.unit.docs.fences import blocks

pytestmark = pytest.mark.cluster

PAGE = Path(__file__).parents[2] / "docs" / "security.md"
NODES = ("node-a", "node-b", "node-c")

HOSTS = r"""
ssh() {
  local node=${1#root@}; shift
  local command=${*//\/etc\/p2pkv/$PWD/$node}
  bash -euc "${command// -g p2pkv/}"
}
"""
"""A mock ``ssh`` that maps /etc/p2pkv to a per-node directory and omits the p2pkv group, which may not exist."""

SECRET = r"""
nodes="node-a node-b node-c"
mounted() {
  cat > applied
  for node in $nodes; do
    mkdir -p $node
    local version; version=$(mktemp -d $node/..XXXXXX)
    cp applied $version/keys
    ln -s $(basename $version) $node/..new
    mv -T $node/..new $node/..data
    [ -e $node/keys ] || ln -s ..data/keys $node/keys
  done
}
kubectl() {
  local create="-n llm create secret generic p2pkv-keys --from-file=keys=cell.keys"
  case "$*" in
    "$create") mounted < cell.keys ;;
    "$create --dry-run=client -o yaml") cat cell.keys ;;
    "-n llm apply -f -") mounted ;;
    *) echo "kubectl $*: not in this test"; return 1 ;;
  esac
}
"""


class Shell:
    """A shell session that runs the documentation's code blocks one at a time."""

    def __init__(self, place: Path, functions: str) -> None:
        self._place = place
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        nowhere = {"HOME": str(place), "KUBECONFIG": os.devnull}
        self._shell = subprocess.Popen(
            ["bash", "-s"], cwd=place, env={"PATH": path, **nowhere}, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        self.run("set -euo pipefail\n" + functions)

    def run(self, text: str) -> None:
        """Run one code block. A failing command ends the session."""
        assert self._shell.stdin is not None and self._shell.stdout is not None
        (self._place / "block").write_text(text)
        self._shell.stdin.write(". ./block < /dev/null; echo; echo ended\n")
        self._shell.stdin.flush()
        printed = []
        for line in self._shell.stdout:
            if line == "ended\n":
                return
            printed.append(line)
        raise AssertionError(f"{text}\n--- printed:\n{''.join(printed)}")

    def close(self) -> None:
        self._shell.kill()
        self._shell.communicate()


def page(kind: str) -> list[str]:
    """Return the documented commands for one kind of deployment, in order."""
    return [block.commands() for block in blocks(PAGE) if kind in block.options]


@pytest.mark.parametrize(("kind", "functions"), [("hosts", HOSTS), ("secret", SECRET)])
@pytest.mark.long
def test_documented_commands_rotate_key_of_running_cell(cluster: Cluster, kind: str, functions: str) -> None:
    shell = Shell(cluster.directory, functions)
    try:
        rotate(cluster, shell, page(kind))
    finally:
        shell.close()


def rotate(cluster: Cluster, shell: Shell, text: list[str]) -> None:
    assert len(text) == 5, "the page has two blocks for the first key, and three steps"
    for block in text[:2]:
        shell.run(block)
    files = [cluster.directory / node / "keys" for node in NODES]
    seed = cluster.launch(settings={"peer.keys": files[0]}).ready()
    others = [cluster.launch(seeds=(seed.address,), settings={"peer.keys": file}) for file in files[1:]]
    agents = [seed, *(agent.ready() for agent in others)]
    cluster.connected()
    first = keyfile.read(files[0]).in_use
    caches = [agent.open(make_layout()) for agent in agents]
    for step, installed in enumerate((2, 2, 1), 1):
        shell.run(text[1 + step])
        rings = [keyfile.read(file) for file in files]
        assert rings[0] == rings[1] == rings[2] and len(rings[0]) == installed
        for agent in agents:
            eventually(lambda a=agent, s=step: a.log_path.read_text().count(" keys: ") == s, why="keys are reloaded")  # type: ignore[misc]
        for owner in caches:  # gossip still works between every pair of agents
            keys = [secrets.token_bytes(16)]
            owner.put(keys, [secrets.token_bytes(65_536)])
            for cache in caches:
                visible(cache, keys)
    assert first not in keyfile.read(files[0])


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_documented_certificate_is_valid_for_peers(tmp_path: Path) -> None:
    [text] = page("certificates")
    subprocess.run(["bash", "-euc", text], cwd=tmp_path, check=True, capture_output=True, timeout=60)
    Tls(*(str(tmp_path / name) for name in ("node-a.pem", "node-a.key", "authority.pem")))
