"""The checks that must pass for an agent to start. The agent runs them at startup, and so does ``p2pkv doctor``."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial

from p2pkv.cli.checks import keeper, memory, network
from p2pkv.cli.checks.base import Check, Group, PendingCheck, ok, warn
from p2pkv.config import Config, Disk, Shared, parse_size
from p2pkv.gossip.identity import Identity
from p2pkv.query.tokenizers import Tokenizers
from p2pkv.store.disk_startup import check_disks
from p2pkv.store.memory import available_memory
from p2pkv.store.shared.objects import MayKeepDeleted
from p2pkv.store.shared.urls import open_backend, without_password


def startup_checks(config: Config, *, running: str = "", ask: bool = False, arena: int = 0) -> list[PendingCheck]:
    """Return the agent's startup checks, in the order in which they are reported.

    Args:
        running: the socket path of an agent that is already running on this host, or an empty string. If set, ports and
            memory that are in use do not fail the checks.
        ask: whether to also test access to shared storage and the keeper. An agent starts even if shared storage is
            unreachable, and waits for the keeper.
        arena: the size of the running agent's arena, if known.
    """
    available = available_memory()
    arena = arena or memory.arena_bytes(config.store, available)
    port = partial(network.check_port, running=bool(running))
    socket = partial(network.check_socket, running=bool(running), group=config.engine.socket_group)
    in_use: Callable[[], Check] | None = partial(ok, "in use by the running agent") if running else None
    lock = partial(memory.check_memory_lock, config.store, arena)  # RDMA needs it, so check a running agent's host too
    peer, http = config.peer, config.http
    fits = in_use or partial(memory.check_arena, config.store, available)
    huge = in_use or partial(memory.check_huge_pages, config.store, arena)
    if config.store.keeper:  # the arena counts against the keeper's limits, not this process's
        fits = huge = partial(ok, "provided by the keeper")
        if ask:
            fits, huge = partial(keeper.check_arena, config.store), partial(keeper.check_huge_pages, config.store)
    found: list[PendingCheck] = [
        (Group.MEMORY, "arena", fits),
        (Group.MEMORY, "memfd", partial(memory.check_memfd, arena)),
        (Group.MEMORY, "memory lock", in_use if in_use and config.store.lock_memory else lock),
        (Group.MEMORY, "huge pages", huge),
        (Group.HOST, "state", partial(check_state, config.state_dir, running=bool(running))),
        (Group.HOST, "disk tier", partial(check_disk, config.disk, running=bool(running))),
        (Group.HOST, "shared storage", partial(check_shared, config.shared, ask=ask)),
        (Group.NETWORK, "engine socket", partial(socket, running or config.socket_path)),
        (Group.NETWORK, "tenants", partial(network.check_tenants, config.engine)),
        (Group.NETWORK, "peer port", partial(port, peer.host, peer.port, "peer.port", datagrams=True)),
        (Group.NETWORK, "cell key", partial(network.check_keys, peer)),
        (Group.NETWORK, "certificates", partial(network.check_certificates, peer)),
    ]
    if http.enabled:
        found.append((Group.NETWORK, "http port", partial(port, http.host, http.port, "http.port")))
        found.append((Group.NETWORK, "http access", partial(network.check_http, http)))
        found.append((Group.NETWORK, "tokenizers", partial(check_tokenizers, http.tokenizers)))
    return found


def check_state(state_dir: str, *, running: bool = False) -> Check:
    """Check that the state directory can store the node's identity. Raises P2PKVError if it cannot."""
    directory = Identity.check(state_dir, running=running)
    return ok("not persisted: the node gets a new ID at each start" if directory is None else str(directory))


def check_disk(settings: Disk, *, running: bool = False) -> Check:
    """Check that the disk tier can be opened. Raises P2PKVError if it cannot."""
    if not settings.path:
        return ok("none")
    faults = check_disks(settings.path, parse_size(settings.capacity, key="disk.capacity"), running=running)
    if faults:
        problems = "; ".join(fault.problem for fault in faults.values())
        return warn(problems, "The agent starts with the other disks. Check the device and its mount: dmesg; df -h")
    return ok(f"{settings.capacity} in {' and in '.join(settings.path)}")


def check_shared(settings: Shared, *, ask: bool = False) -> Check:
    """Check the shared storage configuration. If ``ask`` is true, also test that objects can be listed, written and
    deleted, and that the storage does not keep them.

    Raises:
        P2PKVError: the shared storage URL is invalid.
    """
    if not settings.url:
        return ok("none")
    objects = open_backend(settings.url)
    kept_by = ""
    try:
        if ask:
            next(objects.entries(), None)
            name = f"doctor-{secrets.token_hex(8)}"
            objects.write(name, b"", memoryview(b"p2pkv doctor"), lambda: True)
            objects.delete([name])
            if isinstance(objects, MayKeepDeleted):
                kept_by = objects.probe_deletion(name)
    except OSError as error:
        return warn(f"shared storage cannot be used: {error}", "Agents run without it and retry every 10 s.")
    finally:
        objects.close()
    url = without_password(settings.url)
    if kept_by:
        hint = f"Turn {kept_by} off. Otherwise, deleted prompts stay recoverable, and evicted blocks are still billed."
        return warn(f"{url} keeps deleted objects, because {kept_by} is on", hint)
    if ask and url.startswith("gs://"):
        return ok(f"{url}; cannot tell whether soft delete is on, as it is by default")
    return ok(url)


def check_tokenizers(settings: tuple[str, ...]) -> Check:
    """Check that the configured tokenizers can be loaded. Raises P2PKVError if they cannot."""
    return ok(f"{len(Tokenizers(settings))} loaded" if settings else "none")
