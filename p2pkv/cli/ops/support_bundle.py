"""``p2pkv support-bundle``: collect a node's diagnostics into one archive, with secrets redacted.

Keys, tokens, and the values of environment variables with secret-like names are removed from every file. Private keys
and passwords in URLs are also removed, using regular expressions. KV block hashes are removed because a reader could
use them to confirm a guessed prompt.
"""

from __future__ import annotations

import io
import json
import os
import re
import sys
import tarfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

import p2pkv
from p2pkv.agent.diagnostics.tiers import without_block_names
from p2pkv.agent.http.auth import SUPPORT
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, plain
from p2pkv.cli.ops.doctor import examine
from p2pkv.cli.output import STDOUT, create, default_path, messages
from p2pkv.config import Config
from p2pkv.config.files import encoding_of
from p2pkv.errors import InvalidArgument, P2PKVError

REDACTED: Final = "[removed]"
SECRET_NAME: Final = re.compile(r"SECRET|TOKEN|PASSWORD|PASSWD|CREDENTIAL|API_?KEY|ACCESS_?KEY|PRIVATE", re.IGNORECASE)
SECRET_PATTERNS: Final = (
    (re.compile(r"(?<=password=)[^&\s\"']+"), REDACTED),
    (re.compile(r"://[^/\s@]+@"), f"://{REDACTED}@"),
    (re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL), REDACTED),
    (re.compile(r"(bearer\s+)[\w.~+/=-]{8,}", re.IGNORECASE), rf"\1{REDACTED}"),
)
SECRET_CHARS_MIN: Final = 8
"""Minimum length of a secret to redact. Shorter strings would match ordinary text."""
FILE_BYTES_MAX: Final = 1 << 20


def support_bundle(
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="PATH",
            help="Archive path, or - for standard output; default: p2pkv-NODE-TIME.tar.gz in the working directory, "
            "or in the temporary directory if the former is read-only.",
        ),
    ] = None,
    agent: AgentOption = "",
    config: ConfigOption = None,
) -> None:
    """Create an archive of a node's status, settings, metrics and recent log, with the `p2pkv doctor` reports for the
    host and the cluster.

    Secrets, prompts and block hashes are excluded. The archive lists any part that could not be collected. Collecting
    the log and the agent's settings requires an API token.
    """
    if output == STDOUT and sys.stdout.isatty():
        hint = "Redirect standard output to a file, and run kubectl exec without -t."
        raise InvalidArgument("the support bundle cannot be written to a terminal", hint=hint)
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
        support = endpoint.get_with("/v1/support", SUPPORT)
        files |= {"settings.json": _text(support["settings"]), "log.txt": "\n".join(support["log"]) + "\n"}
    except P2PKVError as error:
        files["settings-of-this-shell.json"] = _text(msgspec.to_builtins(endpoint.settings))
        missing.append(f"settings.json and log.txt: {error} Get the log with journalctl -u p2pkv or kubectl logs")
    files["README.txt"] = _readme(files, missing)
    secret = secrets(endpoint.settings)
    node = ""
    if "status.json" in files:
        node = str(json.loads(files["status.json"]).get("node", ""))[:16]
    stem = f"p2pkv-{re.sub(r'[^0-9a-f]', '', node) or 'node'}-{time.strftime('%Y%m%dT%H%M%S')}"
    path = output or default_path(f"{stem}.tar.gz")
    folder = stem if path == STDOUT else path.name.partition(".")[0]
    _write(path, folder, {name: redact(text, secret) for name, text in files.items()})
    lines = [f"{path}: {len(files)} files, no secrets. Review the archive before you share it."]
    if output is None and path.is_absolute():
        lines.append("The working directory is not writable. To get a bundle out of a container, use: -o - > FILE")
    print(*lines, *(f"left out: {plain(each)}" for each in missing), sep="\n", file=messages(path))


def _add(files: dict[str, str], missing: list[str], name: str, read: Callable[[], Any]) -> None:
    """Add one file to the bundle, or record in ``missing`` why it could not be collected."""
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
    """Collect the secrets to redact from the configured key and token files and from the environment."""
    found = {value for name, value in os.environ.items() if SECRET_NAME.search(name) and not os.path.exists(value)}
    for path in filter(None, (config.peer.keys, config.http.tokens, config.peer.tls_key, config.http.tls_key)):
        try:
            with open(path, "rb") as file:
                data = file.read(FILE_BYTES_MAX)
        except OSError:
            continue  # a file that this user cannot read is not in the bundle either
        text = data.decode(encoding_of(data), errors="replace")
        found.update(word for line in text.splitlines() if not line.startswith("-----") for word in line.split()[-1:])
    return {word for word in found if len(word) >= SECRET_CHARS_MIN}


def redact(text: str, secret: Iterable[str]) -> str:
    """Return the text with the given secrets, anything that looks like a credential, and KV block hashes redacted."""
    for word in sorted(secret, key=len, reverse=True):
        for written in {word, json.dumps(word)[1:-1]}:
            text = text.replace(written, REDACTED)
    for pattern, replacement in SECRET_PATTERNS:
        text = pattern.sub(replacement, text)
    return without_block_names(text)


def _write(path: Path, folder: str, files: dict[str, str]) -> None:
    """Write the files to a new gzipped tar archive, readable only by its owner.

    Raises:
        ConfigError: the archive already exists or cannot be created.
    """
    with create(path, "support bundle") as out, tarfile.open(fileobj=out, mode="w:gz") as archive:
        for name, text in sorted(files.items()):
            data = text.encode(errors="replace")
            entry = tarfile.TarInfo(f"{folder}/{name}")
            entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
            archive.addfile(entry, io.BytesIO(data))
