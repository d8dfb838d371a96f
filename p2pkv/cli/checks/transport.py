"""Doctor checks for block transports: NIXL, which is probed in a child process, and RDMA devices."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.cli.checks.base import Check, fail, ok, read_text, warn
from p2pkv.config import Transport
from p2pkv.transport.rails import rails, usable_ports

SYS: Final = Path("/sys")
PROBE_TIMEOUT_S: Final = 20.0
"""Timeout in seconds for the child process that tests whether NIXL works. Creating a UCX backend takes about one
second, or several seconds on a host with many devices.
"""
TRY_BYTES: Final = 16 << 20
"""Number of bytes to register when testing an RDMA device. The size exceeds the default memory-lock limit of 8 MiB, so
the test fails on a host where that limit has not been raised.
"""
ACCESS: Final = 1 | 4
"""Access flags for the test RDMA registration: ``IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_READ``. The values are
hard-coded because pyverbs has moved these constants between versions.
"""

NIXL_PROBE: Final = """
import importlib.util, json, os, sys
from p2pkv.transport.nixl import environment, worker
backend, devices, transports = sys.argv[1:]
os.environ.update(environment.for_agent(environment.configured(devices, transports, os.environ), os.environ))
answer = {"wheel": "", "error": ""}
if installed := list(filter(importlib.util.find_spec, worker.PACKAGES)):
    try:
        answer["wheel"] = worker.describe_package(installed[0])
        nixl = worker.load_nixl()  # the build that the agent uses
        answer["wheel"] = worker.describe_package(nixl.__name__)
        agent = nixl.nixl_agent("doctor", nixl.nixl_agent_config(False, False, 0, backends=[]))
        worker.create_backend(agent, backend)
    except Exception as error:
        answer["error"] = type(error).__name__ + ": " + str(error).splitlines()[0][:200]
sys.stdout.write("\\n" + json.dumps(answer) + "\\n")
sys.stdout.flush()
os._exit(0)  # tearing UCX down can hang, and nothing here needs it
"""


def probe_nixl(transport: Transport) -> dict[str, str]:
    """Test NIXL by loading it and creating its backend in a child process, with the agent's settings.

    Returns a dict with two keys. ``wheel`` is the name and version of the installed NIXL package. ``error`` is the
    error message, or an empty string on success.
    """
    settings = transport.nixl_backend, transport.nixl_devices, transport.nixl_tls
    try:
        child = subprocess.run(
            [sys.executable, "-c", NIXL_PROBE, *settings], stdin=subprocess.DEVNULL, capture_output=True,
            timeout=PROBE_TIMEOUT_S, check=False,
        )  # fmt: skip
        return msgspec.json.decode(child.stdout.rstrip().rpartition(b"\n")[2], type=dict[str, str])
    except (subprocess.TimeoutExpired, msgspec.DecodeError):
        return {"wheel": "nixl", "error": "the probe process died or timed out"}


def check_nixl(transport: Transport) -> Check:
    """Check that NIXL is installed and can create the configured backend."""
    answer = probe_nixl(transport)
    if answer["wheel"] and not answer["error"]:
        return ok(f"{answer['wheel']}, {transport.nixl_backend.upper()} backend works")
    if answer["wheel"]:
        value = f"{answer['wheel']}: {answer['error']}"
        hint = "Set UCX_LOG_LEVEL=info for details. UCX_TLS and UCX_NET_DEVICES select transports and devices."
    else:
        value, hint = "not installed", "pip install --no-deps nixl-cu12 numpy (`make nixl` in a checkout)."
    if transport.kind == "nixl":
        return fail(value, hint)
    return warn(value, f"{hint} Without NIXL, blocks are transferred over p2pkv's TCP transport.")


def check_rdma(sys_root: Path = SYS) -> Check:
    """Report the RDMA ports and their states, and check that the ports in use can register memory."""
    ports = []
    for port in sorted((sys_root / "class" / "infiniband").glob("*/ports/*")):
        state = read_text(port / "state").rpartition(": ")[2]
        device = f"{port.parent.parent.name}:{port.name}"
        ports.append(f"{device} {read_text(port / 'link_layer')} {state} {read_text(port / 'rate')}")
    if not ports:
        return ok("no device: TCP between hosts")
    found = "; ".join(ports)
    if not any(" ACTIVE " in port for port in ports):
        return warn(found, "No port is ACTIVE: check the cable, the subnet manager, ip link.")
    if not (used := [port.name for port in rails(usable_ports(sys_root.parent))]):
        return warn(f"{found}; none can be opened", "Give this container /dev/infiniband (the chart's rdma values).")
    try:
        tried = [f"{name} ({_try_verbs(name)})" for name in used]
    except ImportError:
        return ok(f"{found}; uses {', '.join(used)} (not tried: pyverbs is not installed)")
    except Exception as error:  # pyverbs errors and OS errors
        hint = "Install the device's provider (ibverbs-providers), and raise ulimit -l (in a pod: IPC_LOCK)."
        return warn(f"{found}; memory cannot be registered: {error}", hint)
    return ok(f"{found}; uses {', '.join(tried)}")


def _try_verbs(port: str) -> str:
    """Test that memory can be registered with an RDMA port's device, which NIXL requires."""
    from pyverbs.device import Context
    from pyverbs.mr import MR
    from pyverbs.pd import PD

    device, _, number = port.partition(":")
    with Context(name=device) as context, PD(context) as domain, MR(domain, TRY_BYTES, ACCESS):
        return f"registers memory, MTU {128 << context.query_port(int(number)).active_mtu}"
