"""``p2pkv agent``: run the daemon in the foreground."""

from __future__ import annotations

import json
import logging
import os
from typing import Annotated

import msgspec
import typer

from p2pkv import config as configuration
from p2pkv.cli import process
from p2pkv.cli.checks.in_agent import answering_doctor
from p2pkv.cli.logs import set_up_logging
from p2pkv.cli.startup import check_startup
from p2pkv.cli.watchdog import StopSignals
from p2pkv.config import Config, SettingValue, service_variables
from p2pkv.errors import ConfigError

log = logging.getLogger("p2pkv.agent")


def agent(
    config: Annotated[str | None, typer.Option(help="YAML configuration file; default: $P2PKV_CONFIG.")] = None,
    set_: Annotated[
        list[str] | None, typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="Override a setting; repeatable.")
    ] = None,
    socket: Annotated[str | None, typer.Option(help="Unix socket for engines (engine.socket).")] = None,
    capacity: Annotated[
        str | None, typer.Option(help='Arena size, such as 64GiB or "25%" of available memory.')
    ] = None,
    seed: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="A cell member to join through; repeatable.")
    ] = None,
    peer_port: Annotated[int | None, typer.Option(help="TCP and UDP port for peers; 0: any free port.")] = None,
    http_port: Annotated[int | None, typer.Option(help="HTTP port; 0: any free port.")] = None,
    transport: Annotated[str | None, typer.Option(help="Transport for block data: auto, tcp or nixl.")] = None,
    insecure: Annotated[bool, typer.Option(help="Allow non-loopback peers without authentication.")] = False,
    show_config: Annotated[bool, typer.Option(help="Print the effective configuration and exit.")] = False,
    ready_fd: Annotated[
        int | None, typer.Option(metavar="FD", help="Write a JSON line (node, ports) to this descriptor after startup.")
    ] = None,
) -> None:
    """Run this node's agent until SIGTERM or Ctrl-C. SIGHUP reloads the log settings."""
    if ready_fd is not None:
        process.check_descriptor(ready_fd)
    flags = [
        SettingValue("engine.socket", socket, "--socket"),
        SettingValue("store.capacity", capacity, "--capacity"),
        SettingValue("peer.seeds", ",".join(seed) if seed else None, "--seed"),
        SettingValue("peer.port", peer_port, "--peer-port"),
        SettingValue("http.port", http_port, "--http-port"),
        SettingValue("transport.kind", transport, "--transport"),
        SettingValue("peer.insecure", insecure or None, "--insecure"),
    ]
    overrides = [*configuration.pairs(set_), *(flag for flag in flags if flag.value is not None)]
    if show_config:
        print(json.dumps(msgspec.to_builtins(configuration.load(config, overrides=overrides)), indent=2))
        return
    with StopSignals() as signals:
        _run(config, overrides, signals, ready_fd)


def _run(config: str | None, overrides: list[SettingValue], signals: StopSignals, ready_fd: int | None) -> None:
    settings = configuration.load(config, overrides=overrides)
    set_up_logging(settings.log)
    if names := service_variables(os.environ):
        log.info("ignoring environment variables that Kubernetes set for Services: %s", ", ".join(names))
    process.fill_standard_descriptors()

    def reload() -> None:
        nonlocal settings
        settings = reload_config(config, overrides, settings)

    with process.exit_for_restart(), answering_doctor(settings):
        check_startup(settings)
        process.run(settings, signals, ready_fd, reload)


def reload_config(path: str | None, overrides: list[SettingValue], running: Config) -> Config:
    """Reload the configuration on SIGHUP: apply the ``log`` section, and log the changes that require a restart.

    Returns the configuration now in effect. An invalid configuration changes nothing.
    """
    try:
        loaded = configuration.load(path, overrides=overrides)
    except ConfigError as error:
        log.error("configuration reload failed, keeping the current settings: %s", error)
        return running
    if loaded.log != running.log:
        set_up_logging(loaded.log)
    effective = msgspec.structs.replace(running, log=loaded.log)
    changed = configuration.changed(effective, loaded)
    log.info("configuration reloaded%s", f"; restart required to apply {', '.join(changed)}" if changed else "")
    return effective
