"""Routine actions of Kubernetes and operators cost an agent no blocks, and a guard that discards some reports them."""

import contextlib
import json
import os
import stat
from pathlib import Path

import pytest

from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyring import KEY_BYTES, Key, Keyring
from tests.cluster.agents import eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.unit.gossip.certificates import Authority

pytestmark = [pytest.mark.cluster]

SIZE = 65_536
LAYOUT = make_layout(SIZE, tenant="blue")
WAIT = {"deadline_ms": 30_000}
LOSSES = {
    "cold-start",
    "blocks-discarded",
    "disk-failing",
    "shared-storage-failing",
    "retention-not-kept",
    "file-not-reloaded",
}


def store(agent, count, layout=LAYOUT):
    keys = new_keys(count)
    assert all(agent.open(layout).put(keys, blocks_of(keys, SIZE), **WAIT))
    return keys


def assert_served(agent, keys):
    cache = agent.open(LAYOUT)
    visible(cache, keys)
    buffers = [bytearray(SIZE) for _ in keys]
    assert all(cache.get_into(keys, buffers, **WAIT)) and buffers == blocks_of(keys, SIZE)


def losses(agent):
    findings = json.loads(agent.http("/v1/status")[1])["findings"]
    return "\n".join(finding["text"] for finding in findings if finding["name"] in LOSSES)


def assert_reported(agent, *phrases):
    for phrase in phrases:
        assert phrase in losses(agent) and phrase in agent.log()


def replace(cluster, agent, settings, **options):
    """Stop an agent, and start another with its keeper, at a new address."""
    assert agent.terminate() == 0
    agent.end()
    return cluster.launch(keeper=agent.keeper, settings=settings, **options).ready()


def project_secret(volume: Path, version: str, authority: Authority, keys: list[Key]):
    """Write a Secret's files as the kubelet does, by swapping one link."""
    directory = volume / f"..{version}"
    directory.mkdir(parents=True)
    keyfile.write(directory / "keys", Keyring(keys))
    (directory / "tokens").write_text(f"operator {version} {'t' * 32}\n")
    for name, path in zip(("tls.crt", "tls.key"), authority.issue(version), strict=True):
        os.rename(path, directory / name)
    (volume / "..new").symlink_to(directory.name)
    os.replace(volume / "..new", volume / "..data")
    for name in os.listdir(directory):
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"..data/{name}")


def apply_fs_group(root: Path):
    for path in root.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # an agent's temporary file
            os.chown(path, -1, os.getegid())
            path.chmod(path.stat().st_mode | 0o660 | (stat.S_ISGID if path.is_dir() else 0))


def test_routine_actions_cost_nothing(cluster, tmp_path):
    authority = Authority(tmp_path, "cell")
    secret = tmp_path / "secret"
    cell_key = Key(os.urandom(KEY_BYTES))
    project_secret(secret, "first", authority, [cell_key])
    for volume in "a", "b", "c", "shared", "state":
        (tmp_path / volume / "lost+found").mkdir(parents=True)
    common = {
        "peer.keys": secret / "keys",
        "peer.tls_certificate": secret / "tls.crt",
        "peer.tls_key": secret / "tls.key",
        "peer.tls_authority": authority.path,
        "http.tokens": secret / "tokens",
        "shared.url": tmp_path / "shared",
    }
    before = common | {
        "state_dir": tmp_path / "state",
        "disk.path": f"{tmp_path}/a,{tmp_path}/b",
        "disk.capacity": "16MiB",
        "disk.write": "through",
        "engine.tenants": f"{os.geteuid()}=blue",
    }
    peer = cluster.launch(settings=common).ready()
    agent = cluster.launch(keeper=True, seeds=(peer.address,), settings=before).ready()
    keys = store(agent, 16)
    eventually(lambda: agent.metric("p2pkv_disk_blocks") == 16, 60)

    apply_fs_group(tmp_path)
    project_secret(secret, "second", authority, [cell_key, Key(os.urandom(KEY_BYTES))])
    eventually(lambda: "reloaded the cell keys" in agent.log(), 60)
    overlapping = cluster.launch(keeper=agent.keeper, settings=before)
    assert overlapping.wait(60) == 1
    assert not losses(agent)

    (cluster.directory / "link").symlink_to(cluster.directory)
    after = before | {
        "peer.name": "new-pod",
        "disk.path": f"{tmp_path}/c,{tmp_path}/b,{tmp_path}/a",
        "disk.capacity": "32MiB",
        "store.extent": "2MiB",
        "store.quotas": "blue=50%",
        "store.keeper": cluster.directory / "link" / Path(agent.keeper.socket).name,
        "engine.tenants": f"{os.geteuid()}=blue,1001=red",
        "engine.socket_mode": "0660",
        "engine.socket_group": os.getegid(),
    }
    agent = replace(cluster, agent, after, seeds=(peer.address,))
    assert "adopted 16 blocks" in agent.log() and agent.metric("p2pkv_disk_blocks") == 16
    assert not losses(agent)
    cluster.connected()
    assert_served(peer, keys)


@pytest.mark.parametrize(
    ("capacity", "settings", "cause"),
    [("32MiB", {}, "store.capacity"), ("64MiB", {"store.extent": "1MiB"}, "store.extent")],
)
def test_cold_start_reports_its_cost(cluster, capacity, settings, cause):
    [agent] = cluster.start(keeper=True)
    keys = store(agent, 20)
    cache = agent.open(LAYOUT)
    cache.delete(keys[16:], **WAIT)
    cache.retain(keys[:4], lease_id="lease", **WAIT)
    agent = replace(cluster, agent, settings, capacity=capacity)
    assert_reported(agent, "held 16 blocks (1 MiB) and 1 retention leases", cause)


def test_lowered_quotas_and_a_removed_tenant_are_reported(cluster, tmp_path):
    disk = {"disk.path": tmp_path, "disk.capacity": "16MiB", "disk.write": "through"}
    [agent] = cluster.start(keeper=True, settings=disk)
    store(agent, 20)
    store(agent, 3, LAYOUT.replace(tenant="red"))
    eventually(lambda: agent.metric("p2pkv_disk_blocks") == 23, 60)
    agent = replace(cluster, agent, disk | {"store.quotas": "blue=1MiB", "disk.quotas": "blue=1MiB"})
    loss = f"tenant 'blue' loses {4 * SIZE} bytes of blocks"
    assert_reported(agent, f"{loss}: store.quotas", f"{loss}: disk.quotas")
    agent = replace(cluster, agent, disk | {"engine.tenants": f"{os.geteuid()}=blue"})
    assert_reported(agent, f"3 blocks of {LAYOUT.model} for tenant 'red' are not served")


def test_unreadable_leases_are_reported(cluster, tmp_path):
    (tmp_path / "retention.msgpack").write_bytes(b"damaged")
    [agent] = cluster.start(settings={"state_dir": tmp_path})
    assert_reported(agent, "cannot read the retention leases")
