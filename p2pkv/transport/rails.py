"""Which RDMA ports a process should use, from sysfs.

GPU hosts have two networks: one port beside each GPU (its *rail*), and others for storage, which may be as fast. UCX
would stripe over both. So an agent uses all rails, and a worker those nearest to its GPU.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path("/")
RAILS_MAX: Final = 4
"""That one transfer is striped over. Each costs a queue pair for every peer."""
GPU_VENDORS: Final = ("0x10de", "0x1002")
GPU_CLASSES: Final = ("0x03", "0x12")
"""PCI identifiers: NVIDIA and AMD; display controllers and processing accelerators."""


class Port(NamedTuple):
    """``name`` as UCX writes it (``mlx5_0:1``); ``device``: its place in the PCI tree; ``subnet``: its GID prefix.

    ``beside_gpu``: no port is closer to some GPU, and the two share a PCI bridge.
    """

    name: str
    gbps: float
    link_layer: str
    device: Path
    subnet: str = ""
    beside_gpu: bool = False


def usable_ports(root: Path = ROOT) -> list[Port]:
    """The active ports that this process can open. A container sees the others in sysfs, too."""
    ports = []
    for verbs in sorted(root.glob("sys/class/infiniband_verbs/uverbs*")):
        with contextlib.suppress(OSError, ValueError, IndexError):
            os.close(os.open(root / "dev/infiniband" / verbs.name, os.O_RDWR | os.O_CLOEXEC))
            device = root / "sys/class/infiniband" / _text(verbs / "ibdev")
            for port in sorted(device.glob("ports/*")):
                if _text(port / "state").endswith("ACTIVE"):
                    gbps, layer = float(_text(port / "rate").split()[0]), _text(port / "link_layer")
                    name = f"{device.name}:{port.name}"
                    ports.append(Port(name, gbps, layer, (device / "device").resolve(), _subnet(port)))
    beside = {port for gpu in (_gpus(root) if ports else ()) for port in _behind_same_bridge(ports, gpu)}
    return [port._replace(beside_gpu=port in beside) for port in ports]


def _subnet(port: Path) -> str:
    try:
        return ":".join(_text(port / "gids/0").split(":")[:4])
    except OSError:
        return ""


def _gpus(root: Path) -> list[Path]:
    gpus = []
    for device in root.glob("sys/bus/pci/devices/*"):
        with contextlib.suppress(OSError):
            if _text(device / "vendor") in GPU_VENDORS and _text(device / "class").startswith(GPU_CLASSES):
                gpus.append(device.resolve())
    return gpus


def _behind_same_bridge(ports: Sequence[Port], gpu: Path) -> list[Port]:
    """Return the ports below the lowest PCI bridge that has both the GPU and a port below it."""
    for bridge in gpu.parents:
        if bridge.name.startswith("pci"):  # the root complex
            break
        if below := [port for port in ports if bridge in port.device.parents]:
            return below
    return []


def rails(ports: Sequence[Port]) -> list[Port]:
    """Return the ports of the GPU fabric.

    These are the ports of the speed and link layer with the most total bandwidth. Of those, a minority is left out if
    it is not beside a GPU, or is on another subnet. Only a minority, because each rail may have a subnet of its own.
    """
    kinds = Counter((port.gbps, port.link_layer) for port in ports)
    best = max(kinds, key=lambda kind: (kind[0] * kinds[kind], kind), default=None)
    ports = [port for port in ports if (port.gbps, port.link_layer) == best]
    if 2 * len(beside := [port for port in ports if port.beside_gpu]) >= len(ports):
        ports = beside
    for subnet, count in Counter(port.subnet for port in ports).items():
        if 2 * count > len(ports):
            return [port for port in ports if port.subnet == subnet]
    return list(ports)


def nearest(ports: Sequence[Port], pci_address: str, root: Path = ROOT) -> list[Port]:
    """Those behind the same PCI bridge as a device (``0000:1b:00.0``); else those on the nearest NUMA node."""
    device = (root / "sys/bus/pci/devices" / pci_address).resolve()

    def distance(port: Port) -> tuple[int, int]:
        try:
            row = _text(root / f"sys/devices/system/node/node{_text(device / 'numa_node')}/distance").split()
            numa = int(row[int(_text(port.device / "numa_node"))])
        except (OSError, ValueError, IndexError):
            numa = 0
        return -len(set(device.parents) & set(port.device.parents)), numa

    least = min(map(distance, ports), default=None)
    return [port for port in ports if distance(port) == least]


def ucx_settings(pci_address: str = "", root: Path = ROOT) -> dict[str, str]:
    """UCX's variables for host memory, or for the memory of that device; none without RDMA."""
    ports = rails(usable_ports(root))
    if pci_address:
        ports = nearest(ports, pci_address, root)
    if not ports:
        return {}
    names = ",".join(port.name for port in ports)
    return {"UCX_NET_DEVICES": names, "UCX_MAX_RMA_RAILS": str(min(len(ports), RAILS_MAX))}


def load_verbs() -> None:
    """Before NIXL is imported. Its wheel has a libibverbs of its own that drives mlx5 alone, and cannot load the
    system's providers. For other devices the system's library is loaded first, so that UCX calls that."""
    # Where rdma-core is installed, UCX loads the wheel's libnl and the system's. Each must be bound to itself first, or
    # the process crashes at its exit.
    wheels = sorted(str(each) for folder in sys.path for each in Path(folder).glob("nixl*.libs/libnl-*"))
    for library in (*wheels, "libnl-route-3.so.200"):
        with contextlib.suppress(OSError):
            ctypes.CDLL(library)
    drivers = {(port.device / "driver").resolve().name for port in rails(usable_ports())}
    if drivers and not any(driver.startswith("mlx5") for driver in drivers):
        with contextlib.suppress(OSError):
            ctypes.CDLL("libibverbs.so.1", os.RTLD_GLOBAL)


def with_ports(devices: str, root: Path = ROOT) -> str:
    """A list of devices as UCX wants it. People leave the port of an RDMA device out, as NCCL allows."""
    names = devices.replace(",", " ").split()
    return ",".join(f"{name}:1" if (root / "sys/class/infiniband" / name).is_dir() else name for name in names)


def with_cuda_copy(transports: str) -> str:
    """Return a ``UCX_TLS`` list that allows ``cuda_copy``, without which UCX takes GPU memory for host memory."""
    names, providing = transports.removeprefix("^").split(","), ("cuda", "cuda_copy")
    if transports.startswith("^"):
        excluded = ["cuda_ipc" if name == "cuda" else name for name in names if name != "cuda_copy"]
        return "^" + ",".join(excluded) if excluded else "all"
    return transports if {"all", *providing} & set(names) else f"{transports},cuda_copy"


def _text(path: Path) -> str:
    return path.read_text().strip()
