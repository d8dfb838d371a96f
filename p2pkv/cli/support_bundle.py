"""``p2pkv support-bundle``: one archive with what others need to help, and no secret in it.

What is known to be secret (keys, tokens, what variables with such names hold) is looked for in every file before it is
packed; passwords in addresses and private keys are taken out by their form. Hashes of blocks are left out as well: they
tell whether a guessed prompt was seen.
"""

from __future__ import annotations

import io
import json
import os
import re
import tarfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

import p2pkv
from p2pkv.agent.tokens import SUPPORT
from p2pkv.cli.doctor import examine
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, plain
from p2pkv.config import Config
from p2pkv.errors import ConfigError, P2PKVError

GONE: Final = "[removed]"
SECRET_NAME: Final = re.compile(r"SECRET|TOKEN|PASSWORD|PASSWD|CREDENTIAL|API_?KEY|ACCESS_?KEY|PRIVATE", re.IGNORECASE)
SECRET_FORMS: Final = (
    (re.compile(r"(?<=password=)[^&\s\"']+"), GONE),
    (re.compile(r"://[^/\s@]+@"), f"://{GONE}@"),
    (re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL), GONE),
    (re.compile(r"(bearer\s+)[\w.~+/=-]{8,}", re.IGNORECASE), rf"\1{GONE}"),
)
SECRET_CHARS_MIN: Final = 8
"""Shorter words are everywhere."""
FILE_BYTES_MAX: Final = 1 << 20


def support_bundle(
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", metavar="PATH", help="Where it goes; default: here, by node and time."),
    ] = None,
    agent: AgentOption = "",
    config: ConfigOption = None,
) -> None:
    """Pack a node's status, settings, metrics, recent log, and what doctor finds here and in the cluster.

    Secrets are left out, and so are prompts and block hashes. What cannot be had is named in the archive. The log and
    the agent's settings need a token.
    """
    endpoint = Endpoint(agent, config)
    parts: dict[str, Callable[[], Any]] = {
        "status.json": lambda: endpoint.get("/v1/status"),
        "drain.json": lambda: endpoint.get("/v1/drain"),
        "nodes.json": lambda: endpoint.get("/v1/nodes"),
        "layouts.json": lambda: endpoint.get("/v1/blocks?limit=0"),
        "metrics.txt": lambda: endpoint.text("/metrics"),
        "doctor-cluster.json": lambda: endpoint.get("/v1/doctor"),
        "doctor-host.json": lambda: msgspec.to_builtins(examine(endpoint.settings)),
    }
    files, missing = dict[str, str](), list[str]()
    for name, read in parts.items():
        _add(files, missing, name, read)
    try:
        kept = endpoint.get_with("/v1/support", SUPPORT)
        files |= {"settings.json": _text(kept["settings"]), "log.txt": "\n".join(kept["log"]) + "\n"}
    except P2PKVError as error:
        files["settings-of-this-shell.json"] = _text(msgspec.to_builtins(endpoint.settings))
        missing.append(f"settings.json and log.txt: {error} The log: journalctl -u p2pkv, or kubectl logs")
    files["README.txt"] = _readme(files, missing)
    secret = secrets(endpoint.settings)
    node = "node"
    if "status.json" in files:
        node = str(json.loads(files["status.json"]).get("node", ""))[:16]
    path = output or Path(f"p2pkv-{re.sub(r'[^0-9a-f]', '', node) or 'node'}-{time.strftime('%Y%m%dT%H%M%S')}.tar.gz")
    _write(path, {name: without(text, secret) for name, text in files.items()})
    print(f"{path}: {len(files)} files, no secrets. Look through it before you pass it on.")
    for each in missing:
        print(f"left out: {plain(each)}")


def _add(files: dict[str, str], missing: list[str], name: str, read: Callable[[], Any]) -> None:
    """Read a part; that one cannot be had does not stop the others."""
    try:
        files[name] = _text(read())
    except P2PKVError as error:
        missing.append(f"{name}: {error}")


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, indent=1) + "\n"


def _readme(files: Iterable[str], missing: Iterable[str]) -> str:
    return "\n".join([f"p2pkv {p2pkv.__version__}, {time.strftime('%Y-%m-%dT%H:%M:%S%z')}", *sorted(files),
                      *(f"left out: {each}" for each in missing), ""])  # fmt: skip


def secrets(config: Config) -> set[str]:
    """Every secret that this process can find: contents of the files that the settings name, and of variables."""
    found = {value for name, value in os.environ.items() if SECRET_NAME.search(name) and not os.path.exists(value)}
    for path in (config.peer.keys, config.http.tokens, config.peer.tls_key, config.http.tls_key):
        try:
            text = Path(path).read_text(errors="replace")[:FILE_BYTES_MAX] if path else ""
        except OSError:
            continue  # who cannot read it has nothing of it to pass on
        found.update(word for line in text.splitlines() if not line.startswith("-----") for word in line.split()[-1:])
    return {word for word in found if len(word) >= SECRET_CHARS_MIN}


def without(text: str, secret: Iterable[str]) -> str:
    """A text without these, and without what has the form of a secret."""
    for word in sorted(secret, key=len, reverse=True):
        for written in {word, json.dumps(word)[1:-1]}:
            text = text.replace(written, GONE)
    for form, instead in SECRET_FORMS:
        text = form.sub(instead, text)
    return text


def _write(path: Path, files: dict[str, str]) -> None:
    """An archive for its owner's eyes.

    Raises:
        ConfigError: it cannot be written, or is there already.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        hint = "Name another place with --output."
        raise ConfigError("the archive cannot be written", path=path, reason=error.strerror, hint=hint) from error
    folder = path.name.partition(".")[0]
    with os.fdopen(descriptor, "wb") as out, tarfile.open(fileobj=out, mode="w:gz") as archive:
        for name, text in sorted(files.items()):
            data = text.encode(errors="replace")
            entry = tarfile.TarInfo(f"{folder}/{name}")
            entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
            archive.addfile(entry, io.BytesIO(data))
