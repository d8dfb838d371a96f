"""Reads a model's small files from the Hugging Face Hub, with the environment variables of ``huggingface_hub``.

That package is no dependency of p2pkv, and two GET requests do not justify one.
"""

from __future__ import annotations

import os
import re
from http import HTTPStatus
from http.client import HTTPException, HTTPMessage, IncompleteRead
from pathlib import Path
from typing import IO, Final
from urllib.error import HTTPError, URLError
from urllib.parse import quote, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from p2pkv.connectors.identity.files.hub import cached_commit
from p2pkv.errors import ConfigError

DEFAULT_ENDPOINT: Final = "https://huggingface.co"
BRANCH: Final = "main"
TIMEOUT_S: Final = 15
"""For the connection, and for each read."""
TOKEN_CHARS_MAX: Final = 4096
_TOKEN: Final = re.compile(r"[!-~]*")
_ALTERNATIVE: Final = "or pass the path of the model's config.json."


class DownloadFailed(ConfigError):
    """The Hub did not return a file."""

    def __init__(self, model: str, reason: object, remedy: str) -> None:
        problem = "the model is no local path, and the Hub did not return its configuration"
        super().__init__(problem, model=model, reason=reason, hint=f"{remedy}, {_ALTERNATIVE}")


class NotFound(DownloadFailed):
    """The Hub has no such model, or the model has no such file."""


class _Redirects(HTTPRedirectHandler):
    """Follows redirects, but sends the token only to the Hub, which redirects both to itself and to CDNs."""

    def redirect_request(
        self, req: Request, fp: IO[bytes], code: int, msg: str, headers: HTTPMessage, newurl: str
    ) -> Request | None:
        fp.close()  # or urllib reads the redirect's body, without a limit
        redirected = super().redirect_request(req, fp, code, msg, headers, newurl)
        authorization = req.get_header("Authorization")
        if redirected and authorization and _origin(newurl) == _origin(req.full_url):
            redirected.add_unredirected_header("Authorization", authorization)
        return redirected


def download(model: str, file_name: str, bytes_max: int) -> bytes:
    """Return at most the first ``bytes_max`` bytes of a model's file."""
    if os.environ.get("HF_HUB_OFFLINE", "").lower() in ("1", "on", "true", "yes"):
        raise DownloadFailed(model, "offline mode", "Unset HF_HUB_OFFLINE")
    token = _token()
    try:
        request = Request(f"{_endpoint()}/{quote(model)}/resolve/{BRANCH}/{file_name}")
        if token:
            request.add_unredirected_header("Authorization", f"Bearer {token}")
        with build_opener(_Redirects).open(request, timeout=TIMEOUT_S) as response:
            content: bytes = response.read(bytes_max)
            if len(content) < bytes_max and response.length:
                raise IncompleteRead(content, response.length)
    except HTTPError as error:
        error.close()
        raise _status_error(model, error.code) from error
    except (OSError, HTTPException, ValueError) as error:
        reason = error.reason if isinstance(error, URLError) else error
        raise DownloadFailed(model, reason, "Check the network, HTTPS_PROXY and HF_ENDPOINT") from error
    return content


def cached_folder(model: str) -> Path | None:
    """Return a model's folder in the Hub's local cache, which engines fill, or None if the cache lacks the model."""
    cache = _path_from("HF_HUB_CACHE", _home() / "hub")
    repository = cache / f"models--{model.replace('/', '--')}"
    commit = cached_commit(repository, BRANCH)
    return repository / "snapshots" / commit if commit else None


def _status_error(model: str, status: int) -> DownloadFailed:
    reason = f"HTTP {status}"
    remedy = "Check the name, set HF_TOKEN for a gated or private model"
    if status == HTTPStatus.NOT_FOUND:
        return NotFound(model, reason, remedy)
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return DownloadFailed(model, reason, remedy)
    return DownloadFailed(model, reason, "Try again later")


def _endpoint() -> str:
    endpoint = os.environ.get("HF_ENDPOINT") or DEFAULT_ENDPOINT
    if not endpoint.startswith(("https://", "http://")):
        raise ConfigError("HF_ENDPOINT is not an HTTP URL", hint=f"Write it like {DEFAULT_ENDPOINT}.")
    return endpoint.rstrip("/")


def _origin(url: str) -> tuple[str, str]:
    parts = urlsplit(url)
    return parts.scheme, parts.netloc


def _token() -> str:
    """Return ``HF_TOKEN``, or else the token that ``hf auth login`` saved. It is empty if neither exists."""
    token = os.environ.get("HF_TOKEN", "")
    path = _path_from("HF_TOKEN_PATH", _home() / "token")
    if not token and os.access(path, os.R_OK):
        with path.open(errors="replace") as file:
            token = file.read(TOKEN_CHARS_MAX)
    token = token.strip()
    if not _TOKEN.fullmatch(token):  # http.client's own error would print the token
        raise ConfigError("the Hub token has spaces or special characters", hint="Set HF_TOKEN to the token alone.")
    return token


def _home() -> Path:
    caches = _path_from("XDG_CACHE_HOME", Path("~/.cache"))
    return _path_from("HF_HOME", caches / "huggingface")


def _path_from(variable: str, default: Path) -> Path:
    path = os.environ.get(variable) or default
    return Path(os.path.expanduser(path))  # unlike Path.expanduser, it accepts a user without a home directory
