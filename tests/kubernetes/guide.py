"""Runs the commands of the Kubernetes pages as they are written, except for the registry's name."""

from __future__ import annotations

import re
from pathlib import Path

from tests.helm.charts import ROOT
from tests.kubernetes.kube import Kube
from tests.unit.docs.fences import blocks

PAGES = (ROOT / "docs" / "guide" / "kubernetes.md", ROOT / "docs" / "kubernetes.md")


class Guide:
    """A reader's shell in ``directory``, which keeps its variables from one block to the next."""

    def __init__(self, kube: Kube, directory: Path) -> None:
        self._kube = kube
        self.directory = directory
        (directory / "helm").symlink_to(ROOT / "helm")
        (directory / "variables").touch()
        self.remaining: dict[str, list[str]] = {}
        """The blocks that have not run, by heading."""
        for block in (block for page in PAGES for block in blocks(page)):
            if block.language == "console":
                lines = block.page.read_text().splitlines()
                heading = next(line for line in reversed(lines[: block.line]) if line.startswith("#")).lstrip("# ")
                self.remaining.setdefault(heading, []).append(block.commands())

    def follow(self, heading: str) -> str:
        """Run the next block under a heading, and return its output. The images are already built."""
        script = self.remaining[heading].pop(0).replace("registry.example.com", self._kube.registry)
        script = re.sub(r"(?m)^docker build .*-f images/Dockerfile .*", "", script)
        saved = "".join(f"declare -p {name} >>variables\n" for name in re.findall(r"(?m)^(\w+)=", script))
        output = self._kube.run("bash", "-euo", "pipefail", "-c", f". ./variables\n{script}{saved}", cwd=self.directory)
        print(output)
        return output
