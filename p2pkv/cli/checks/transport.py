"""The ways bytes can travel between hosts: NIXL in a process of its own, and RDMA devices."""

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
"""Creating a UCX backend takes about a second; with many devices several."""
TRY_BYTES: Final = 16 << 20
"""More than the 8 MiB that a process may lock by default."""
ACCESS: Final = 1 | 4
"""IBV_ACCESS_LOCAL_WRITE and IBV_ACCESS_REMOTE_READ; pyverbs has moved its names between versions."""

NIXL_PROBE: Final = """
import importlib.metadata, importlib.util, json, os, sys
from p2pkv.transport import nixl_child, rails
os.environ.update(rails.ucx_settings() | os.environ)
answer = {"wheel": "", "error": ""}
def wheel(package):
    name = package.replace("_", "-")
    return name + " " + importlib.metadata.version(name)
if installed := list(filter(importlib.util.find_spec, nixl_child.PACKAGES)):
    try:
        answer["wheel"] = wheel(installed[0])
        nixl = nixl_child.load_nixl()  # the build that the agent uses
        answer["wheel"] = wheel(nixl.__name__)
        agent = nixl.nixl_agent("doctor", nixl.nixl_agent_config(False, False, 0, backends=[]))
        agent.create_backend("UCX", {"ucx_error_handling_mode": "peer"})
    except Exception as error:
        answer["error"] = type(error).__name__ + ": " + str(error).splitlines()[0][:200]
sys.stdout.write("\\n" + json.dumps(answer) + "\\n")
sys.stdout.flush()
os._exit(0)  # tearing UCX down can hang, and nothing here needs it
"""


def probe_nixl() -> dict[str, str]:
    """Load NIXL and create a UCX backend in a child process: which ``wheel`` there is, and its ``error``."""
    try:
        child = subprocess.run(
            [sys.executable, "-c", NIXL_PROBE], stdin=subprocess.DEVNULL, capture_output=True,
            timeout=PROBE_TIMEOUT_S, check=False,
        )  # fmt: skip
        return msgspec.json.decode(child.stdout.rstrip().rpartition(b"\n")[2], type=dict[str, str])
    except (subprocess.TimeoutExpired, msgspec.DecodeError):
        return {"wheel": "nixl", "error": "its process died or did not answer"}


def check_nixl(transport: Transport) -> Check:
    """NIXL is there and can create a UCX backend."""
    answer = probe_nixl()
    if answer["wheel"] and not answer["error"]:
        return ok(f"{answer['wheel']}, UCX backend works")
    if answer["wheel"]:
        value = f"{answer['wheel']}: {answer['error']}"
        hint = "UCX_LOG_LEVEL=info tells more; UCX_TLS and UCX_NET_DEVICES choose."
    else:
        value, hint = "not installed", "pip install --no-deps nixl-cu12 numpy (`make nixl` in a checkout)."
    if transport.kind == "nixl":
        return fail(value, hint)
    return warn(value, f"{hint} Without it blocks travel over p2pkv's own TCP transport.")


def check_rdma(sys_root: Path = SYS) -> Check:
    """RDMA devices and the state of their ports, as the kernel shows them; and whether those in use work."""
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
    except Exception as error:  # pyverbs' own, and the kernel's
        hint = "Install the device's provider (ibverbs-providers), and raise ulimit -l (in a pod: IPC_LOCK)."
        return warn(f"{found}; memory cannot be registered: {error}", hint)
    return ok(f"{found}; uses {', '.join(tried)}")


def _try_verbs(port: str) -> str:
    """Register memory with the port's device, as NIXL will."""
    from pyverbs.device import Context
    from pyverbs.mr import MR
    from pyverbs.pd import PD

    device, _, number = port.partition(":")
    with Context(name=device) as context, PD(context) as domain, MR(domain, TRY_BYTES, ACCESS):
        return f"registers memory, MTU {128 << context.query_port(int(number)).active_mtu}"
