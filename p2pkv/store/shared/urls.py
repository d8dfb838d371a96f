"""Validate ``shared.url`` and open the storage backend that it names."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from p2pkv.errors import ConfigError
from p2pkv.extras import install_hint
from p2pkv.store.shared.objects import StorageBackend

_SERVER: Final = re.compile(r"[\w.-]+:\d{2,5}")
_REDIS: Final = ("redis", "valkey", "unix")
_PARAMETER: Final = re.compile(r"(?<=password=)[^&]+")
_LOGIN: Final = re.compile(r"(?:[^:/@]*://(?=[^/@]*:)|(?:redis|valkey)[^:/]*://)(.*)@", re.DOTALL | re.IGNORECASE)
"""Regex that matches a URL's credentials up to the last "@".

A standard URL parser is not used because it would cut off the password at the first "/", "?" or "#".
"""


def without_password(url: str) -> str:
    """Return the URL with its password masked, for logs and status output."""
    url = _PARAMETER.sub("***", url)
    if (login := _LOGIN.match(url)) is None:
        return url
    user, colon, _ = login[1].partition(":")
    return f"{url[: login.start(1)]}{user + colon if colon else ''}***{url[login.end(1) :]}"


def _check_credentials(url: str) -> None:
    """Reject URL credentials that would be misparsed, and then leak into errors or be sent to the wrong host."""
    if (login := _LOGIN.match(_PARAMETER.sub("", url))) is None:
        return
    if not url.lower().startswith(_REDIS):
        hint = "Write s3://bucket/prefix. Keys come from the environment, such as AWS_ACCESS_KEY_ID."
    elif re.search(r"[/?#\[\]]", login[1]):
        hint = "Write / ? # [ ] in it as %2F %3F %23 %5B %5D: redis://:a%2Fb@host:6379."
    else:
        return
    raise ConfigError("the password in shared.url cannot be used", url=without_password(url), hint=hint)


def _check_common_mistakes(url: str) -> None:
    """Reject common mistakes in ``shared.url`` that would select the wrong storage, and suggest a correction."""
    try:
        scheme, host, path, *_ = urlsplit(url)
    except ValueError:  # its text may quote the password
        hint = "Check the host. Brackets enclose only an IPv6 address: redis://[::1]:6379."
        raise ConfigError("shared.url is not a valid storage URL", url=without_password(url), hint=hint) from None
    host, suggestion = host.rpartition("@")[2], ""
    if _SERVER.fullmatch(url.rsplit("/", 1)[-1]) and "://" not in url:  # a bare host:port, made an absolute path
        suggestion = f"redis://{url.rsplit('/', 1)[-1]}"
    elif scheme == "file" and host not in ("", "localhost"):
        suggestion = f"file:///{host}{path}"
    elif scheme == "s3" and ":" in host:
        suggestion = f"s3:/{path} and AWS_ENDPOINT_URL=http://{host} in the environment"
    if suggestion:
        raise ConfigError(
            "shared.url is not a valid storage URL", url=without_password(url), hint=f"Did you mean {suggestion}?"
        )


def open_backend(url: str, state_dir: Path | None = None) -> StorageBackend:
    """Create the storage backend for a URL or directory path, without contacting the storage.

    ``state_dir`` is where a directory's mount is recorded across restarts.

    Raises:
        ConfigError: the URL is invalid, or the backend's library is not installed.
    """
    _check_credentials(url)
    _check_common_mistakes(url)
    scheme = urlsplit(url).scheme
    if not scheme or scheme == "file":
        from p2pkv.store.shared.directory import DirectoryBackend

        return DirectoryBackend(url if not scheme else urlsplit(url).path, state_dir)
    try:
        if scheme.startswith(_REDIS):
            from p2pkv.store.shared.redis import RedisBackend

            return RedisBackend(url)
        from p2pkv.store.shared.cloud import ObjectStoreBackend

        return ObjectStoreBackend(url)
    except ImportError as error:
        raise ConfigError(
            "the client library for shared.url is not installed", scheme=scheme, hint=install_hint("shared")
        ) from error
