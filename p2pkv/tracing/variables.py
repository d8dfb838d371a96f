"""Reads and checks the ``OTEL_*`` variables. The SDK would replace invalid ones, for example to sample everything."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote, urlsplit

SECONDS_BELOW: Final = 100
"""Smaller timeouts are in seconds, as vLLM's SDK reads the same variable. The specification's unit is milliseconds."""
_SAMPLERS: Final = ("always_on", "always_off", "traceidratio")


@dataclass(frozen=True)
class ExportSettings:
    """The settings that are not left to the SDK. ``hint`` is a likely cause of failed exports, or ""."""

    protocol: str
    compression: str
    timeout_s: float
    batch_spans: int
    hint: str
    secrets: list[str] = field(repr=False)


def exporter_names() -> list[str]:
    """Return the names of the configured exporters. Unlike the SDK, assume no collector on localhost."""
    if _value("OTEL_SDK_DISABLED").lower() == "true":
        return []
    names = _value("OTEL_TRACES_EXPORTER").lower() or ("otlp" if _value(_otlp("ENDPOINT")) else "")
    return sorted({name.strip() for name in names.split(",")} - {"", "none"})


def prepare_environment() -> None:
    """Adjust this process's environment, before gRPC and the SDK read it."""
    # gRPC's fork handlers wait for running calls, so a slow collector would delay the start of child processes.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # or it prints every failed TLS handshake
    for name in [each for each in os.environ if each.startswith("OTEL_")]:
        if value := os.environ.pop(name).strip():  # the specification treats empty as unset, but the SDK does not
            os.environ[name] = value


def read_settings() -> ExportSettings:
    """Check the variables, and return the settings.

    Raises:
        ValueError: a variable is invalid. The message has its name, but not its value.
    """
    _read("OTEL_TRACES_EXPORTER", "otlp, console or none", lambda _: {*exporter_names()} <= {"otlp", "console"})
    if _choice("OTEL_TRACES_SAMPLER", *(f"parentbased_{each}" for each in _SAMPLERS), *_SAMPLERS).endswith("ratio"):
        _read("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1, such as 0.01", lambda text: 0 <= float(text) <= 1)
    _read("OTEL_RESOURCE_ATTRIBUTES", "name=value pairs", lambda text: all("=" in each for each in _items(text)))
    for name in "CERTIFICATE", "CLIENT_KEY", "CLIENT_CERTIFICATE":
        _read(_otlp(name), "the path of a readable file", lambda path: os.access(path, os.R_OK))
    _count("OTEL_BSP_SCHEDULE_DELAY")
    _count("OTEL_BSP_EXPORT_TIMEOUT")
    protocol = _choice(_otlp("PROTOCOL"), "grpc", "http/protobuf")
    endpoint = _read(_otlp("ENDPOINT"), "a URL such as http://host:port", lambda text: _is_endpoint(text, protocol))
    url, hint = urlsplit(endpoint), ""
    if _choice(_otlp("INSECURE"), "false", "true") == "false" and endpoint and url.scheme not in ("http", "https"):
        hint = f"{_otlp('ENDPOINT')} must start with http:// unless the collector uses TLS"
    headers = _read(_otlp("HEADERS"), "URL-encoded name=value pairs of printable ASCII", _are_headers)
    secrets = [*(each.partition("=")[2] for each in _items(headers)), *re.findall(r"([^/]+)@", endpoint), url.query]
    timeout = float(_read(_otlp("TIMEOUT"), "a positive number of milliseconds", _is_positive) or 10_000)
    return ExportSettings(
        protocol=protocol,
        compression=_choice(_otlp("COMPRESSION"), "none", "gzip", "deflate"),
        timeout_s=timeout if timeout < SECONDS_BELOW else timeout / 1000,
        batch_spans=min(_count("OTEL_BSP_MAX_EXPORT_BATCH_SIZE") or 512, _count("OTEL_BSP_MAX_QUEUE_SIZE") or 2048),
        hint=hint,
        secrets=[word for each in secrets for word in f"{each} {unquote(each)}".split()],
    )


def _is_endpoint(text: str, protocol: str) -> bool:
    url = urlsplit(text)
    return url.port != 0 and (bool(url.hostname) if url.scheme in ("http", "https") else protocol == "grpc")


def _are_headers(text: str) -> bool:
    return all(
        re.fullmatch(r'[\w.-]+ *=[^";\\]*', each) and re.fullmatch("[ -~]*", unquote(each).strip())
        for each in _items(text)
    )


def _is_positive(text: str) -> bool:
    return 0 < float(text) < 2**31


def _items(text: str) -> list[str]:
    return [each.strip() for each in text.split(",") if each.strip()]


def _count(name: str) -> int:
    return int(_read(name, "a positive integer", lambda text: text.isdecimal() and _is_positive(text)) or 0)


def _choice(name: str, *options: str) -> str:
    """Return one of ``options``, by default the first."""
    return _read(name, f"one of {', '.join(options)}", lambda text: text.lower() in options).lower() or options[0]


def _read(name: str, expected: str, is_valid: Callable[[str], bool]) -> str:
    with contextlib.suppress(ValueError):
        if not (text := _value(name)) or is_valid(text):
            return text
    raise ValueError(f"{name} must be {expected}")


def _otlp(suffix: str) -> str:
    """Return the name of the exporter variable that applies."""
    return name if _value(name := f"OTEL_EXPORTER_OTLP_TRACES_{suffix}") else f"OTEL_EXPORTER_OTLP_{suffix}"


def _value(name: str) -> str:
    return os.environ.get(name, "").strip()
