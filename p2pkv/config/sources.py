"""Merge settings from the file, the environment and flags, and validate the constraints between them."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from p2pkv.config.files import SettingValue, read
from p2pkv.config.settings import Config, Section
from p2pkv.config.values import Kind, expand, is_loopback, kind_of
from p2pkv.errors import ConfigError

ENV_PREFIX: Final = "P2PKV_"
ENV_RESERVED: Final = frozenset(
    {"P2PKV_SOCKET", "P2PKV_CONFIG", "P2PKV_TOKEN", "P2PKV_VLLM_PYTHON", "P2PKV_TEST_SEED", "P2PKV_TEST_READS"}
)
"""``P2PKV_*`` variables that are not agent settings. The client, the CLI, the demo and the tests use them."""
SERVICE_NAME: Final = re.compile(r"_SERVICE_HOST$|_SERVICE_PORT(_\w+)?$|_PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?$")
SERVICE_ADDRESS: Final = re.compile(r"(tcp|udp|sctp)://\S+:\d+$", re.IGNORECASE)
SHOW_CONFIG_HINT: Final = "`p2pkv agent --show-config` prints every key."
REMOVED_HINT: Final = "If the key worked before an upgrade, the changelog says why it was removed."


def _known() -> dict[str, tuple[Kind, bool]]:
    """Return a mapping from each setting's key to its value type and whether the setting takes a list."""
    found = {}
    for field in msgspec.structs.fields(Config):
        if isinstance(field.type, type) and issubclass(field.type, Section):
            for inner in msgspec.structs.fields(field.type):
                found[f"{field.name}.{inner.name}"] = kind_of(inner.type)
        else:
            found[field.name] = kind_of(field.type)
    return found


KNOWN: Final = _known()
SECTIONS: Final = frozenset(key.partition(".")[0] for key in KNOWN if "." in key)


def load(
    path: str | os.PathLike[str] | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    overrides: Iterable[tuple[str, Any] | SettingValue] = (),
) -> Config:
    """Load and validate the configuration.

    Args:
        path: path of the YAML file. Defaults to ``$P2PKV_CONFIG``. If neither is set, no file is read.
        environ: the environment to read ``P2PKV_*`` variables from. Defaults to ``os.environ``.
        overrides: ``("section.field", value)`` pairs from command-line flags. Values may be strings.

    Raises:
        ConfigError: a setting is invalid. The error names the key, its source and the allowed values.
    """
    env = os.environ if environ is None else environ
    file = path or env.get("P2PKV_CONFIG")
    given = [*(read(expand(os.fspath(file))) if file else ()), *_from_environment(env)]
    given += [SettingValue(*pair) for pair in overrides]
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for each in given:
        if each.key in SECTIONS and each.value is None:
            continue
        values[each.key] = _read(each)
        sources[each.key] = each.source
    tree: dict[str, Any] = {section: {} for section in SECTIONS}
    for key, value in values.items():
        section, _, name = key.rpartition(".")
        (tree[section] if section else tree)[name] = value
    kinds = {field.name: field.type for field in msgspec.structs.fields(Config)}
    config = Config(**{name: kinds[name](**value) if name in SECTIONS else value for name, value in tree.items()})
    _check(config, sources)
    return config


def pairs(texts: list[str] | None) -> list[SettingValue]:
    """Parse the ``SECTION.FIELD=VALUE`` arguments of ``--set``.

    Raises:
        ConfigError: an argument has no ``=``.
    """
    found = []
    for text in texts or []:
        key, separator, value = text.partition("=")
        if not separator:
            raise ConfigError("--set takes SECTION.FIELD=VALUE", got=text)
        found.append(SettingValue(key.strip(), value, "--set"))
    return found


def changed(before: Config, after: Config) -> list[str]:
    """Return the keys whose values differ between two configurations."""

    def value(config: Config, key: str) -> Any:
        section, _, name = key.rpartition(".")
        return getattr(getattr(config, section) if section else config, name)

    return [key for key in KNOWN if value(before, key) != value(after, key)]


def service_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the ``P2PKV_*`` variables that Kubernetes injected for Services named ``p2pkv`` or ``p2pkv-...``.

    Kubernetes sets such variables in every pod for each Service in the namespace. ``P2PKV_PEER_PORT`` is ambiguous: it
    is treated as a Service variable if its value is a URL such as ``tcp://10.0.0.1:7841``, and otherwise as a setting.
    """
    prefixed = [name for name in environ if name.startswith(ENV_PREFIX) and name not in ENV_RESERVED]
    return sorted(
        name
        for name in prefixed
        if SERVICE_NAME.search(name) or (name.endswith("_PORT") and SERVICE_ADDRESS.match(environ[name]))
    )


def _from_environment(environ: Mapping[str, str]) -> list[SettingValue]:
    found = []
    others = ENV_RESERVED.union(service_variables(environ))
    for name in sorted(environ):
        if name.startswith(ENV_PREFIX) and name not in others:
            words = name.removeprefix(ENV_PREFIX).lower()
            section, _, rest = words.partition("_")
            found.append(
                SettingValue(f"{section}.{rest}" if section in SECTIONS else words, environ[name], f"variable {name}")
            )
    return found


def _read(given: SettingValue) -> Any:
    """Parse and return the value of one supplied setting.

    Raises:
        ConfigError: the key is unknown or the value is invalid.
    """
    key, value, source = given
    if key not in KNOWN:
        raise _unknown(key, source)
    kind, is_list = KNOWN[key]
    if isinstance(value, list | tuple):
        if not is_list:
            raise ConfigError(f"{key} takes one value, not a list ({source})", hint=f"Allowed: {kind.allowed}.")
        parts = list(value)
    else:
        text = _unquote("" if value is None else str(value))
        if is_list and text.startswith("[") and text.endswith("]"):
            text = text[1:-1]  # YAML list syntax in a variable or a flag
        parts = text.split(",") if is_list else [text]
    texts = [_unquote(str(part)) for part in parts]
    read = [_value(key, kind, text, source) for text in texts if text or not is_list]
    return tuple(read) if is_list else read[0]


def _unquote(text: str) -> str:
    """Strip surrounding whitespace and quotes, which `docker --env-file` leaves in values."""
    text = text.strip()
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def _value(key: str, kind: Kind, text: str, source: str) -> Any:
    if "\0" in text:
        raise ConfigError(f"{key} contains a NUL character ({source})")
    try:
        return kind.read(text)
    except ConfigError as error:
        raise ConfigError(f"{key} cannot be {text!r} ({source}): {error.message}", hint=error.hint) from error
    except (ValueError, OverflowError) as error:
        near = str(error) if str(error).startswith("Did you mean") else ""
        raise ConfigError(
            f"{key} cannot be {text!r} ({source})", hint=f"Allowed: {kind.allowed}. {near}".strip()
        ) from error


def _unknown(key: str, source: str) -> ConfigError:
    if key in SECTIONS:
        return ConfigError(
            f"{key!r} is a section, not a value ({source})", hint=f"Write {key}: {{key: value}}. {SHOW_CONFIG_HINT}"
        )
    plain = key.lower().replace("-", "_")
    near = difflib.get_close_matches(plain, KNOWN, n=1, cutoff=0.5)
    same = [known for known in KNOWN if known.rpartition(".")[2] == plain.rpartition(".")[2]]
    near = same[:1] if same and plain not in KNOWN and "." not in plain else near or same[:1]
    suggestion = f"Did you mean {near[0]!r}?" if near else SHOW_CONFIG_HINT
    return ConfigError(f"unknown key {key!r} from {source}", hint=f"{suggestion} {REMOVED_HINT}")


def _check(config: Config, sources: Mapping[str, str]) -> None:
    """Validate the constraints between settings.

    Raises:
        ConfigError: settings conflict; the error names them and their sources.
    """

    def conflict(message: str, *keys: str, hint: str = "") -> ConfigError:
        given = {key.replace(".", "_"): sources[key] for key in keys if key in sources}
        return ConfigError(message, hint=hint, **given)

    peer, http = config.peer, config.http
    if peer.port and peer.port == http.port and http.enabled:
        raise conflict(f"peer.port and http.port are the same, {peer.port}", "peer.port", "http.port")
    for key in "priorities", "tenant_header":
        if getattr(config.router, key) and not config.router.queue_size:
            hint = "Set router.queue_size, for example to 1000."
            raise conflict(f"router.{key} has no effect without the router's queue", f"router.{key}", hint=hint)
    if config.router.queue_size >= config.router.requests_max:
        keys = "router.queue_size", "router.requests_max"
        raise conflict("router.queue_size must be below router.requests_max, which includes waiting requests", *keys)
    if peer.silence_ms < 3 * peer.heartbeat_ms:
        hint = f"Use at least 3 heartbeats: {3 * peer.heartbeat_ms}, or lower peer.heartbeat_ms."
        raise conflict(
            f"peer.silence_ms is too short: {peer.silence_ms}", "peer.silence_ms", "peer.heartbeat_ms", hint=hint
        )
    names = ("peer.tls_certificate", "peer.tls_key", "peer.tls_authority")
    tls = {name: getattr(peer, name.partition(".")[2]) for name in names}
    if any(tls.values()) and not all(tls.values()):
        missing = " and ".join(name for name, value in tls.items() if not value)
        raise conflict(
            f"{', '.join(names[:2])} and {names[2]} must be set together", *names, hint=f"Set {missing}, too."
        )
    if bool(http.tls_certificate) != bool(http.tls_key) or (http.tls_authority and not http.tls_key):
        names = ("http.tls_certificate", "http.tls_key", "http.tls_authority")
        raise conflict(
            "http.tls_certificate and http.tls_key must be set together",
            *names,
            hint="Set both, or none of http.tls_*.",
        )
    engines, replays = config.events.subscribe, config.events.subscribe_replay
    if replays and len(replays) != len(engines):
        raise conflict(
            f"events.subscribe has {len(engines)} addresses, but events.subscribe_replay has {len(replays)}",
            "events.subscribe", "events.subscribe_replay", hint="Give one for each engine, or none.",
        )  # fmt: skip
    if config.events.replay and not config.events.publish:
        raise conflict("events.replay needs events.publish", "events.replay", hint="Set events.publish, too.")
    if config.engine.socket_group and config.engine.socket_mode == "0600":
        hint = "Set engine.socket_mode: 0660."
        raise conflict("engine.socket_group has no effect with socket mode 0600", "engine.socket_group", hint=hint)
    if not is_loopback(peer.host) and not peer.keys and not peer.insecure:
        hint = "Set peer.keys (`p2pkv keys generate --file PATH`); on a network you trust, peer.insecure: true."
        raise conflict(f"peer.host is not loopback ({peer.host}), and the cell has no key", "peer.host", hint=hint)
