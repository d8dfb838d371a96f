"""Run a Dockerfile without a container engine, with each stage in a separate chroot.

    scripts/try_image.py images/Dockerfile DIRECTORY -- p2pkv --version

A fresh Debian with Python replaces the FROM image. The command then runs in the last stage's root, as that stage's
user. Needs root and debootstrap. The stages in DIRECTORY are rebuilt on each run, but the base system is reused.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

PACKAGES = "ca-certificates,python3,python3-dev,python3-venv"
SUITE = "bookworm"
ENTER_CHROOT = 'mount -t proc proc "$0/proc"; mount --rbind /dev "$0/dev"; mount --bind /sys "$0/sys"; exec chroot "$@"'
INHERITED_VARIABLES = re.compile(
    r"^(PIP_(INDEX_URL|CERT|DEFAULT_TIMEOUT)|SSL_CERT_FILE|(HTTPS?|NO)_PROXY)$", re.IGNORECASE
)
"""Host environment variables that the build needs to reach package registries."""


@dataclass
class Stage:
    """The root directory and settings of one Dockerfile stage."""

    root: Path
    environment: dict[str, str]
    folder: str = "/"
    user: str = "0:0"
    shell: list[str] = field(default_factory=lambda: ["/bin/sh", "-c"])
    entry: list[str] = field(default_factory=list)

    def run(self, command: list[str]) -> None:
        """Run a command in the stage's root, as the stage's user.

        Raises:
            subprocess.CalledProcessError: The command failed.
        """
        words = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "bash", "-euc", ENTER_CHROOT, str(self.root)]
        words += [f"--userspec={self.user}", str(self.root), "/usr/bin/env", "-C", self.folder, *command]
        subprocess.run(words, env=self.environment, stdin=subprocess.DEVNULL, check=True)


def instructions(text: str) -> list[tuple[str, str]]:
    """Parse a Dockerfile into (instruction, arguments) pairs, joining continued lines."""
    text = re.sub(r"^\s*#.*\n", "", text, flags=re.MULTILINE).replace("\\\n", " ")
    return [
        (name.upper(), rest.strip()) for name, _, rest in (line.partition(" ") for line in text.splitlines() if line)
    ]


def base(directory: Path) -> Path:
    """Return the root of a Debian system with Python, creating it if necessary."""
    root = directory / "base"
    if not (root / "done").exists():
        shutil.rmtree(root, ignore_errors=True)
        subprocess.run(["debootstrap", "--variant=minbase", f"--include={PACKAGES}", SUITE, str(root)], check=True)
        (root / "done").touch()
    for name in ("resolv.conf", "hosts", "ssl/certs/ca-certificates.crt"):
        shutil.copy(f"/etc/{name}", root / "etc" / name)
    return root


def build(dockerfile: Path, directory: Path) -> Stage:
    """Build every stage, and return the last one.

    Raises:
        ValueError: The Dockerfile has an unsupported instruction.
    """
    stages: dict[str, Stage] = {}
    stage = Stage(Path(), {})
    inherited = {name: value for name, value in os.environ.items() if INHERITED_VARIABLES.match(name)}
    for name, rest in instructions(dockerfile.read_text()):
        print(f"--- {name} {rest}", flush=True)
        words = shlex.split(rest) if name in ("FROM", "COPY", "ENV") else []
        if name == "FROM":
            label = words[2] if len(words) == 3 else str(len(stages))
            root = directory / f"stage-{label}"
            shutil.rmtree(root, ignore_errors=True)
            subprocess.run(["cp", "-a", str(base(directory)), str(root)], check=True)
            stage = stages[label] = Stage(root, inherited | {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"})
        elif name == "RUN":
            stage.run([*stage.shell, rest])
        elif name == "ENV":
            for word in words:
                key, _, value = word.partition("=")
                stage.environment[key] = value.replace("$PATH", stage.environment["PATH"])
        elif name == "WORKDIR":
            stage.folder = rest
            (stage.root / rest.lstrip("/")).mkdir(parents=True, exist_ok=True)
        elif name == "COPY":
            source = Path(".")
            if words[0].startswith("--from="):
                source = stages[words.pop(0).removeprefix("--from=")].root
            copy(source, words[:-1], stage.root / os.path.join(stage.folder, words[-1]).lstrip("/"))
        elif name == "USER":
            stage.user = rest
        elif name == "SHELL":
            stage.shell = json.loads(rest)
        elif name == "ENTRYPOINT":
            stage.entry = json.loads(rest)
        elif name not in ("ARG", "CMD"):
            raise ValueError(f"unsupported Dockerfile instruction: {name}")
    return stage


def copy(source: Path, names: list[str], target: Path) -> None:
    """Copy files, or a directory's contents, into ``target`` as COPY does."""
    for name in names:
        path = source / name.lstrip("/")
        if path.is_dir():
            shutil.copytree(
                path, target, symlinks=True, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__")
            )
        else:
            shutil.copy(path, target)


def main() -> None:
    """Build the Dockerfile, then run the given command or the entry point."""
    dockerfile, directory, _, *command = sys.argv[1:]
    Path(directory).mkdir(parents=True, exist_ok=True)
    stage = build(Path(dockerfile), Path(directory).resolve())
    stage.run(command or stage.entry)


if __name__ == "__main__":
    main()
