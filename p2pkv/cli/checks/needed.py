"""What an agent cannot start without. The agent looks at it before it makes anything, and ``p2pkv doctor`` shows it."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial

from p2pkv.agent.identity import Identity
from p2pkv.agent.tokenizers import Tokenizers
from p2pkv.cli.checks import memory, network
from p2pkv.cli.checks.base import Check, Group, Listed, Status, ok, run_checks, warn
from p2pkv.config import Config, Disk, Shared, parse_size
from p2pkv.errors import ConfigError
from p2pkv.store.disk import DiskStore
from p2pkv.store.memory import available_memory
from p2pkv.store.shared.urls import open_objects, without_password


def needed(config: Config, *, running: str = "", ask: bool = False) -> list[Listed]:
    """The checks, in the order of the report. ``running``: the socket of this host's agent, which has what it needs.
    ``ask``: also of services whether they answer, without which an agent starts all the same."""
    available = available_memory()
    arena = memory.arena_bytes(config.store, available)
    port = partial(network.check_port, running=bool(running))
    socket = partial(network.check_socket, running=bool(running), group=config.engine.socket_group)
    has: Callable[[], Check] | None = partial(ok, "an agent runs here, and has it") if running else None
    lock = partial(memory.check_memory_lock, config.store, arena)  # else a question of RDMA, also to an agent that runs
    peer, http = config.peer, config.http
    found: list[Listed] = [
        (Group.MEMORY, "arena", has or partial(memory.check_arena, config.store, available)),
        (Group.MEMORY, "memfd", partial(memory.check_memfd, arena)),
        (Group.MEMORY, "memory lock", has if has and config.store.lock_memory else lock),
        (Group.MEMORY, "huge pages", has or partial(memory.check_huge_pages, config.store, arena)),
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


def refuse(config: Config) -> None:
    """Look at all of it.

    Raises:
        ConfigError: naming everything that keeps an agent from starting here.
    """
    failed = [check for check in run_checks(needed(config)) if check.status is Status.FAIL]
    if failed:
        raise ConfigError(
            "; ".join(f"{check.name}: {check.value}" for check in failed),
            hint=" ".join(check.hint for check in failed if check.hint),
        )


def check_state(state_dir: str, *, running: bool = False) -> Check:
    """The node's identity can be kept; P2PKVError says why not."""
    directory = Identity.check(state_dir, running=running)
    return ok("none kept: a new node at each start" if directory is None else str(directory))


def check_disk(settings: Disk, *, running: bool = False) -> Check:
    """The disk tier can be opened; P2PKVError says why not."""
    if not settings.path:
        return ok("none")
    for path in settings.path:
        DiskStore.check(path, parse_size(settings.capacity, key="disk.capacity"), running=running)
    return ok(f"{settings.capacity} in {' and in '.join(settings.path)}")


def check_shared(settings: Shared, *, ask: bool = False) -> Check:
    """The shared storage is one, and can be read and written; P2PKVError says why it is none."""
    if not settings.url:
        return ok("none")
    objects = open_objects(settings.url)
    try:
        if ask:
            next(objects.entries(), None)
            name = f"doctor-{secrets.token_hex(8)}"
            objects.write(name, b"", memoryview(b"p2pkv doctor"), lambda: True)
            objects.delete([name])
    except OSError as error:
        return warn(f"it cannot be used: {error}", "Agents go on without it, and try again every 10 s.")
    finally:
        objects.close()
    return ok(without_password(settings.url))


def check_tokenizers(settings: tuple[str, ...]) -> Check:
    """The tokenizers can be loaded; P2PKVError says why not."""
    return ok(f"{len(Tokenizers(settings))} loaded" if settings else "none")
