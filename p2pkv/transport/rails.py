"""Select the RDMA ports that a process should use, based on sysfs.

GPU hosts have two kinds of RDMA ports: one port next to each GPU (the GPU's *rail*), and storage network ports, which
may be equally fast. By default, UCX stripes transfers across both kinds. This module excludes the storage network
ports. An agent uses all rails, and an engine worker uses the rails nearest to the worker's GPU.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path("/")
RAILS_MAX: Final = 16
"""The most lanes across which every UCX version can stripe one transfer. Each lane is one queue pair."""
LANES_PER_PORT: Final = 2
"""UCX opens two lanes on a port of 400 Gb/s or more, because one lane reads at most 38 GB/s."""
NVIDIA: Final = "0x10de"
GPU_VENDORS: Final = (NVIDIA, "0x1002")
GPU_CLASSES: Final = ("0x03", "0x12")
"""PCI class prefixes that identify a GPU: display controllers and processing accelerators."""


class Port(NamedTuple):
    """An active RDMA port.

    Attributes:
        name: the port's name in UCX's notation, such as ``mlx5_0:1``.
        device: the sysfs path of the port's PCI device.
        subnet: the port's GID prefix.
        beside_gpu: True if the port shares a PCI bridge with a GPU and no other port is closer to that GPU.
    """

    name: str
    gbps: float
    link_layer: str
    device: Path
    subnet: str = ""
    beside_gpu: bool = False


def usable_ports(root: Path = ROOT) -> list[Port]:
    """Return the active RDMA ports that this process can open. In a container, sysfs also lists inaccessible ones."""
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


def has_nvidia_gpu(root: Path = ROOT) -> bool:
    """Return whether sysfs lists an NVIDIA GPU, which this process need not be able to open."""
    return bool(_gpus(root, [NVIDIA]))


def drivers(root: Path = ROOT) -> set[str]:
    """Return the names of the rails' kernel drivers, such as ``mlx5_core`` or ``efa``."""
    return {(port.device / "driver").resolve().name for port in rails(usable_ports(root))}


def _gpus(root: Path, vendors: Sequence[str] = GPU_VENDORS) -> list[Path]:
    gpus = []
    for device in root.glob("sys/bus/pci/devices/*"):
        with contextlib.suppress(OSError):
            if _text(device / "vendor") in vendors and _text(device / "class").startswith(GPU_CLASSES):
                gpus.append(device.resolve())
    return gpus


def _behind_same_bridge(ports: Sequence[Port], gpu: Path) -> list[Port]:
    """Return the RDMA ports that share the closest PCI bridge with the GPU, or an empty list if no port shares a
    bridge.
    """
    for bridge in gpu.parents:
        if bridge.name.startswith("pci"):  # the root complex
            break
        if below := [port for port in ports if bridge in port.device.parents]:
            return below
    return []


def rails(ports: Sequence[Port]) -> list[Port]:
    """Return the RDMA ports that belong to the GPU network.

    Ports are grouped by speed and link layer, and the group with the highest total bandwidth is chosen. If at least
    half of its ports are next to a GPU, the other ports are dropped. If a majority of the remaining ports share a
    subnet, ports on other subnets are dropped too. A majority is required because some fabrics give every port its own
    subnet.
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
    """Return the RDMA ports closest to a PCI device such as ``0000:1b:00.0``.

    Ports are ranked by the number of PCI bridges that they share with the device. Ties are broken by NUMA distance.
    """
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
    """Return the UCX environment variables that select RDMA ports, or an empty dict if the host has no usable RDMA
    port.

    If ``pci_address`` names a GPU, the ports nearest to that GPU are selected. Otherwise, all ports of the GPU network
    are selected.
    """
    ports = rails(usable_ports(root))
    if pci_address:
        ports = nearest(ports, pci_address, root)
    if not ports:
        return {}
    names = ",".join(port.name for port in ports)
    # Despite its name, the variable limits lanes. UCX takes one of each port before it takes a second.
    lanes = min(LANES_PER_PORT * len(ports), RAILS_MAX)
    return {"UCX_NET_DEVICES": names, "UCX_MAX_RMA_RAILS": str(lanes)}


def ucx_tcp_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that speed up UCX's reads over TCP, unless ``environment`` sets a segment size.

    Without RDMA, the holder answers a read in segments of 8 KiB. 64 KiB is the most that a peer accepts by default.
    """
    chosen = any(name.startswith("UCX_") and name.endswith("X_SEG_SIZE") for name in environment)
    return {} if chosen else {"UCX_TCP_TX_SEG_SIZE": "64k"}


def load_verbs() -> None:
    """Preload the system's RDMA libraries. Call this before importing NIXL.

    NIXL's wheel bundles a libibverbs that supports only mlx5 devices and cannot load the system's providers. On hosts
    with other RDMA devices, the system's libibverbs is loaded first, so that UCX uses it instead.
    """
    # Where rdma-core is installed, UCX loads the wheel's libnl and the system's. Each must be bound to itself first, or
    # the process crashes at its exit.
    wheels = sorted(str(each) for folder in sys.path for each in Path(folder).glob("nixl*.libs/libnl-*"))
    for library in (*wheels, "libnl-route-3.so.200"):
        with contextlib.suppress(OSError):
            ctypes.CDLL(library)
    if (found := drivers()) and not any(driver.startswith("mlx5") for driver in found):
        with contextlib.suppress(OSError):
            ctypes.CDLL("libibverbs.so.1", os.RTLD_GLOBAL)


def with_ports(devices: str, root: Path = ROOT) -> str:
    """Convert a list of network devices to UCX's ``device:port`` syntax. If an RDMA device has no port number, which
    NCCL's syntax allows, ``:1`` is appended.
    """
    names = devices.replace(",", " ").split()
    return ",".join(f"{name}:1" if (root / "sys/class/infiniband" / name).is_dir() else name for name in names)


def with_cuda_copy(transports: str, runtime: str = "cuda") -> str:
    """Return a ``UCX_TLS`` list that allows ``cuda_copy``, without which UCX mistakes GPU memory for host memory.

    With ``runtime="rocm"``, allow ROCm's counterpart instead.
    """
    names, copy = transports.removeprefix("^").split(","), f"{runtime}_copy"
    if transports.startswith("^"):
        excluded = [f"{runtime}_ipc" if name == runtime else name for name in names if name != copy]
        return "^" + ",".join(excluded) if excluded else "all"
    return transports if {"all", runtime, copy} & set(names) else f"{transports},{copy}"


def _text(path: Path) -> str:
    return path.read_text().strip()
