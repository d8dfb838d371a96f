"""Process management for the agent and the keeper: signals, standard descriptors and readiness notification."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import logging
import os
import signal
import socket
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from p2pkv.cli import file_error, hangup, report
from p2pkv.cli.watchdog import STOP_SIGNALS, THREADS_S, StopSignals, exit_after
from p2pkv.config import Config
from p2pkv.errors import ConfigError, HostNotReady, P2PKVError, Unavailable

if TYPE_CHECKING:
    from p2pkv.agent.daemon import Agent

log = logging.getLogger("p2pkv.agent")

STOP_S: Final = 15.0
"""Time in seconds that a shutdown may take, besides the configured times for the handover and the lower tiers."""
STANDARD_FDS: Final = 3
"""Number of standard file descriptors (stdin, stdout and stderr). The agent never closes these descriptors. Otherwise,
a file opened later could reuse the number of stdout or stderr and receive log output.
"""
LASTING: Final = (None, errno.EINVAL, errno.EISDIR, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP, errno.EPERM)
"""The system's errors that no wait repairs. EACCES is not one: a mount point belongs to root until it is mounted."""


def stop_limit_s(settings: Config) -> float:
    """Return the time after SIGTERM at which the agent exits, even if its shutdown has not finished."""
    disk, shared = settings.disk, settings.shared
    return STOP_S + settings.peer.hand_over_s + disk.stop_s * bool(disk.path) + shared.stop_s * bool(shared.url)


def run(settings: Config, signals: StopSignals, ready_fd: int | None, reload: Callable[[], None]) -> None:
    """Run an agent until it receives SIGTERM or SIGINT, or until its controlling terminal closes.

    Args:
        ready_fd: a file descriptor to which one JSON line is written once the agent has started.
        reload: a callback that reloads the configuration. It is called on SIGHUP, unless the signal was sent because
            the terminal closed. It runs in a thread.
    """
    import asyncio  # not at the top, because the keeper uses this module and must stay small

    import uvloop

    from p2pkv.agent.daemon import Agent
    from p2pkv.file_threads import FileThreads
    from p2pkv.gossip.tasks import Tasks

    def finish() -> None:
        for number in (*STOP_SIGNALS, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        exit_after(THREADS_S)

    async def main() -> None:
        daemon = Agent(settings)
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        ends_with_terminal = hangup.has_terminal() and not nohup
        reload_thread, reloads = FileThreads("config"), Tasks(limit=2)  # one runs, and one waits for it
        starting = loop.create_task(daemon.start())

        def on_stop() -> None:
            if settings.store.keeper and not stop.is_set():
                starting.cancel()  # the wait for the keeper can take minutes
            stop.set()

        def request_stop() -> None:
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(on_stop)
            exit_after(stop_limit_s(settings))

        def on_reload() -> None:
            if reloads:
                log.warning("the configuration reload is delayed: the previous one is still reading the file")
            if not reloads.full:
                reloads.start(reload_thread.run(reload), "p2pkv-reload")

        def on_signal(number: int, frame: object) -> None:
            if number == signal.SIGHUP and not (ends_with_terminal and not hangup.has_terminal()):
                loop.call_soon_threadsafe(on_reload)
            else:
                request_stop()

        # Avoid ``loop.add_signal_handler``: removing its handler briefly restores the default action, so a second
        # signal at that moment would kill the process during a clean shutdown.
        for number in (*STOP_SIGNALS, signal.SIGHUP):
            signal.signal(number, on_signal)
        signals.on_stop(request_stop)
        if hangup.received:  # the file may have changed since it was read
            on_reload()
        try:
            await starting
        except asyncio.CancelledError:
            log.info("the agent was stopped during startup")
            finish()
            return
        try:
            if ready_fd is not None:
                notify_ready(daemon, ready_fd)
            notify_systemd("READY=1")
            await stop.wait()
        finally:
            notify_systemd("STOPPING=1")
            await daemon.stop()
            finish()

    uvloop.run(main())


def is_transient(error: BaseException | None) -> bool:
    """Return whether a start that failed with this error may succeed later with the same settings."""
    if isinstance(error, HostNotReady | Unavailable | TimeoutError):
        return True
    if isinstance(error, OSError):  # the errno of an invalid certificate is OpenSSL's
        return error.errno not in LASTING and type(error).__module__ != "ssl"
    return error is not None and is_transient(error.__cause__)


@contextlib.contextmanager
def exit_for_restart(*, as_json: bool = False) -> Iterator[None]:
    """Exit with status 1 after a transient error. After status 2, systemd would not restart the service."""
    try:
        yield
    except (P2PKVError, OSError) as error:
        if not is_transient(error) or (isinstance(error, OSError) and error.filename is None):
            raise
        report(file_error(error) if isinstance(error, OSError) else error, as_json=as_json)
        raise SystemExit(1) from None


def check_descriptor(descriptor: int) -> None:
    """Validate the ``--ready-fd`` descriptor. Call this before opening any file, because a newly opened file could take
    the same descriptor number.

    Raises:
        ConfigError: the descriptor is not open for writing.
    """
    hint = "Open it in the shell that starts the agent: --ready-fd 3 3>FILE."
    try:
        access = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
    except (OSError, ValueError, OverflowError) as error:
        raise ConfigError("--ready-fd is not an open descriptor", fd=descriptor, hint=hint) from error
    if access == os.O_RDONLY:
        raise ConfigError("--ready-fd cannot be written to", fd=descriptor, hint=hint)


def fill_standard_descriptors() -> None:
    """Open /dev/null in place of stdin, stdout or stderr if any of them is closed.

    Otherwise, the arena's shared-memory file could be assigned that descriptor number, and log output would overwrite
    KV blocks.
    """
    while (descriptor := os.open(os.devnull, os.O_RDWR)) < STANDARD_FDS:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


def notify_ready(daemon: Agent, descriptor: int) -> None:
    """Write a JSON line with the agent's identity and bound ports to the ``--ready-fd`` descriptor."""
    line = {
        "node": f"{daemon.node:016x}",
        "epoch": daemon.identity.epoch,
        "pid": os.getpid(),
        "socket": daemon.config.socket_path,
        "peer_port": daemon.network.port,
        "http_port": daemon.http_port,
        "transports": daemon.transports.names(),
    }
    try:
        os.write(descriptor, json.dumps(line).encode() + b"\n")
    except BrokenPipeError:
        pass  # the reader has exited
    except OSError as error:
        log.warning("cannot write to --ready-fd %d: %s", descriptor, error.strerror)
    if descriptor >= STANDARD_FDS:
        os.close(descriptor)


def notify_systemd(state: str) -> None:
    """Send a service state notification, such as ``READY=1``, to systemd as described in sd_notify(3). Does nothing
    unless ``NOTIFY_SOCKET`` is set.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as out:
        try:
            out.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
        except OSError as error:
            log.warning("cannot send %s to the service manager: %s", state, error.strerror)
