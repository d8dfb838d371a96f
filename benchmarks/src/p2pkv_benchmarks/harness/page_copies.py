"""The connectors' code for copying pages, from this version or from a baseline."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from p2pkv.connectors import pages

if TYPE_CHECKING or not Path(pages.__file__).with_name("device.py").exists():
    from p2pkv.connectors.gpu import device
    from p2pkv.connectors.gpu.device import HostDevice, copy_on_host
    from p2pkv.connectors.gpu.runs import Runs
else:  # a baseline of up to 1.5.0
    from p2pkv.connectors.pages.device import HostDevice, copy_on_host
    from p2pkv.connectors.pages.runs import Runs

    from p2pkv.connectors.pages import device

__all__ = ["HostDevice", "Runs", "copy_on_host", "device"]
