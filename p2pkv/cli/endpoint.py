"""The HTTP client that CLI commands use to reach an agent.

On a node that runs an agent, the client needs no command-line options. It reads the address, token and certificates
from the local agent's configuration.
"""

from __future__ import annotations

import json
import os
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterable, Mapping
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple
from urllib.parse import urlsplit

import typer

from p2pkv.agent.http import auth
from p2pkv.config import Config, Http, SettingValue, load
from p2pkv.config.values import is_loopback
from p2pkv.errors import AgentUnavailable, Busy, ConfigError, InvalidArgument

SYSTEM_FILE: Final = Path("/etc/p2pkv/p2pkv.yaml")
"""The system-wide configuration file described in docs/install.md. CLI commands fall back to this file, because login
shells do not have the agent service's environment variables.
"""
PORT: Final = 7840
TIMEOUT_S: Final = 90.0
"""Timeout in seconds for requests that may wait for peers or storage. A cluster-wide query takes about a
minute when half of 1,000 nodes are dead.
"""
LOCAL_TIMEOUT_S: Final = 10.0
LOCAL_ROUTES: Final = ("/v1/status", "/v1/drain", "/v1/nodes", "/v1/cell", "/v1/blocks", "/metrics")
"""The routes that an agent answers from its own state."""
ANSWER_BYTES_MAX: Final = 64 << 20
REASON_BYTES_MAX: Final = 2_000
TOKEN: Final = "P2PKV_TOKEN"
NOTE: Final = "p2pkv-note"
NOT_AN_AGENT: Final = "Check that --agent is the HTTP endpoint of an agent of this version."

AgentOption = Annotated[
    str, typer.Option(metavar="HOST:PORT", help="The agent's HTTP endpoint; default: this node's agent.")
]
ConfigOption = Annotated[
    Path | None,
    typer.Option(help=f"The agent's configuration file; default: $P2PKV_CONFIG, else {SYSTEM_FILE} if it exists."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


def settings(config: Path | None, overrides: Iterable[SettingValue] = ()) -> Config:
    """Load the configuration of this node's agent.

    Raises:
        ConfigError: the configuration is invalid.
    """
    if config is None and not os.environ.get("P2PKV_CONFIG") and os.access(SYSTEM_FILE, os.R_OK):
        config = SYSTEM_FILE
    return load(config, overrides=overrides)


class ResponseFields(dict[str, Any]):
    """A JSON object in an agent's HTTP response. Reading a missing field raises ``AgentUnavailable``, because a missing
    field means that the server is not a compatible agent.
    """

    def __missing__(self, name: str) -> Any:
        raise AgentUnavailable("unexpected response from the agent: a field is missing", lacks=name, hint=NOT_AN_AGENT)


def _decode(body: bytes, url: str) -> Any:
    """Decode a JSON response: a list of objects from ``/v1/plan``, and one object from every other route."""
    decoded = json.loads(body, object_hook=ResponseFields)
    objects = decoded if url.endswith("/v1/plan") else [decoded]
    if not isinstance(objects, list) or not all(isinstance(each, dict) for each in objects):
        raise AgentUnavailable("unexpected response from the agent: wrong JSON type", url=url, hint=NOT_AN_AGENT)
    return decoded


class AgentResponse(NamedTuple):
    """The decoded body of an agent's HTTP response, and the value of its ``p2pkv-note`` header. The header explains why
    results were omitted.
    """

    body: Any
    note: str


class Endpoint:
    """An HTTP client for one agent.

    Args:
        agent: the agent's address as given to ``--agent``; empty for this node's agent.
        config: this node's configuration, or the path of its file.

    Raises:
        ConfigError: this node's agent has no HTTP endpoint, or its port is unknown.
    """

    def __init__(self, agent: str, config: Path | Config | None = None) -> None:
        self.settings = config if isinstance(config, Config) else settings(config)
        http = self.settings.http
        if not agent and not http.enabled:
            hint = "Set http.enabled: true and restart the agent, or select another agent with --agent."
            raise ConfigError("this node's agent has no HTTP endpoint", hint=hint)
        if not agent and not http.port:
            raise ConfigError("the agent's port is unknown: http.port is 0", hint="Pass --agent 127.0.0.1:PORT")
        self.url = endpoint(agent) if agent else _own(http)
        self._own = not agent
        self._opener = _opener(self.url, http, own=self._own)

    def get(self, path: str) -> Any:
        """Send a GET request to the agent and return the decoded JSON response. Raises the same errors as
        :meth:`_send`.
        """
        return self._send(urllib.request.Request(self.url + path)).body

    def get_with(self, path: str, right: str) -> Any:
        """Send an authenticated GET request to the agent and return the decoded JSON response. ``right`` names the
        permission that the API token must grant.
        """
        return self._send(self._with_token(urllib.request.Request(self.url + path), right)).body

    def text(self, path: str) -> str:
        """Send a GET request and return the response as text."""
        return str(self._send(urllib.request.Request(self.url + path), as_text=True).body)

    def post(self, path: str, body: dict[str, Any], right: str) -> Any:
        """Send an authenticated POST request to the agent and return the decoded JSON response. ``right`` names the
        permission that the API token must grant.
        """
        return self.ask(path, body, right).body

    def ask(self, path: str, body: dict[str, Any], right: str) -> AgentResponse:
        """Send a POST request, and return the JSON response together with its ``p2pkv-note`` header. ``right`` is the
        token permission that the request needs.
        """
        request = urllib.request.Request(
            self.url + path, json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        return self._send(self._with_token(request, right))

    def _with_token(self, request: urllib.request.Request, right: str) -> urllib.request.Request:
        if token := self._token(right):
            request.add_unredirected_header("Authorization", f"Bearer {token}")
        return request

    def _send(self, request: urllib.request.Request, *, as_text: bool = False) -> AgentResponse:
        """Send an HTTP request to the agent and decode the response.

        Raises:
            InvalidArgument: the agent rejected the request.
            Busy: the agent returned HTTP 503.
            AgentUnavailable: the agent is unreachable, or its response is malformed.
        """
        timeout_s = LOCAL_TIMEOUT_S if urlsplit(request.full_url).path.endswith(LOCAL_ROUTES) else TIMEOUT_S
        try:
            with self._opener.open(request, timeout=timeout_s) as response:
                if len(body := response.read(ANSWER_BYTES_MAX + 1)) > ANSWER_BYTES_MAX:
                    raise AgentUnavailable(
                        "the response is too large", url=self.url, limit=f"{ANSWER_BYTES_MAX >> 20} MiB"
                    )
                decoded = body.decode(errors="replace") if as_text else _decode(body, request.full_url)
                return AgentResponse(decoded, response.headers.get(NOTE, ""))
        except urllib.error.HTTPError as error:
            with error:
                reason, hint = _parse_error(error)
            if error.code == HTTPStatus.SERVICE_UNAVAILABLE:
                raise Busy("the agent is temporarily unavailable", url=self.url, reason=reason, hint=hint) from error
            if error.code == HTTPStatus.UNAUTHORIZED:
                hint += f" Commands read the token from {TOKEN} or, without --agent, from the token file."
            raise InvalidArgument(
                "the agent rejected the request", status=error.code, reason=reason, hint=hint
            ) from error
        except (OSError, ValueError, HTTPException, RecursionError) as error:
            if isinstance(getattr(error, "reason", error), TimeoutError):
                hint = (
                    "The agent is frozen or overloaded, or the network drops its packets. Read its log, and restart it"
                    " if this persists: `systemctl restart p2pkv`, or delete its pod."
                )
                message = f"the agent did not respond within {timeout_s:g} s"
                raise AgentUnavailable(message, url=self.url, hint=hint) from error
            hint = "Check the agent with `systemctl status p2pkv` and `p2pkv doctor`, or select one with --agent."
            raise AgentUnavailable("the agent is unreachable", url=self.url, reason=error, hint=hint) from error

    def _token(self, right: str) -> str:
        """Return the API token for a request, or an empty string if no token is found.

        The token is read from the ``P2PKV_TOKEN`` environment variable. If the variable is unset and the request goes
        to this node's agent, the token is read from the agent's token file.
        """
        if token := os.environ.get(TOKEN, "").strip().lstrip("\ufeff"):  # $(cat FILE) keeps a byte-order mark
            return token
        path = self.settings.http.tokens
        is_local_lookup = right == auth.LOOKUP and is_loopback(urlsplit(self.url).hostname or "")
        if not path or not self._own or is_local_lookup:  # users who cannot read the file may look up too
            return ""
        try:
            return next((each.secret for each in auth.read(path) if right in auth.ROLES[each.role]), "")
        except ConfigError as error:
            hint = f"Run this as root or as the agent's user, or set {TOKEN}. {error.hint}"
            raise ConfigError(error.message, hint=hint, **error.context) from error


def _own(http: Http) -> str:
    host = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}.get(http.host, f"[{http.host}]" if ":" in http.host else http.host)
    return f"http{'s' if http.tls_certificate else ''}://{host}:{http.port}"


def _opener(url: str, http: Http, *, own: bool) -> urllib.request.OpenerDirector:
    """Build a URL opener that ignores proxy environment variables. ``own`` indicates that the URL points to this node's
    agent.
    """
    direct: list[urllib.request.BaseHandler] = [urllib.request.ProxyHandler({})]
    if url.startswith("https:"):
        direct.append(urllib.request.HTTPSHandler(context=_context(http, own=own)))
    return urllib.request.build_opener(*direct)


def _context(http: Http, *, own: bool) -> ssl.SSLContext:
    """Build a TLS context for connecting to an agent. The context trusts the system's CAs and the CA in
    ``http.tls_authority``. If that setting is present, the context also presents a client certificate.
    """
    try:
        context = ssl.create_default_context()
        # Accept the same CAs as agents do. From Python 3.13 on, the default rejects those that lack keyUsage.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if own:  # trust the local agent's certificate directly; other agents must pass hostname verification
            context.load_verify_locations(http.tls_certificate)
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.check_hostname = False
        if http.tls_authority:
            context.load_verify_locations(http.tls_authority)
            context.load_cert_chain(http.tls_certificate, http.tls_key)
        return context
    except OSError as error:
        hint = "Run this as root or as the agent's user, who can read the http.tls_* files."
        raise ConfigError("cannot read the TLS certificates", reason=error, hint=hint) from error


def endpoint(agent: str) -> str:
    """Convert an agent address (``host``, ``host:port`` or ``http://host:port/``) to a base URL."""
    try:
        parts = urlsplit(agent if "://" in agent else f"http://{agent}")
        port = parts.port or PORT
    except ValueError:
        parts, port = urlsplit(""), 0
    if not parts.hostname or not port or parts.scheme not in ("http", "https"):
        raise InvalidArgument("invalid agent address", agent=agent, hint=f"For example: --agent 10.0.0.5:{PORT}")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}:{port}{parts.path.rstrip('/')}"


def _parse_error(response: urllib.error.HTTPError) -> tuple[str, str]:
    """Return the error message and the suggested fix from an agent's HTTP error response. If the body is not in the
    agent's JSON format, the start of the raw body is used as the message.
    """
    body = b""
    try:
        body = response.read(REASON_BYTES_MAX)
        fields = json.loads(body)
        return str(fields["error"]), str(fields.get("hint") or "Correct the request and try again.")
    except (OSError, HTTPException, ValueError, TypeError, KeyError, RecursionError):
        return body[:500].decode(errors="replace"), NOT_AN_AGENT


def node_text(row: Mapping[str, Any]) -> str:
    """Format a node from an agent's JSON response as ``name (ID)``, or as its ID if the name is unknown."""
    return plain(f"{row['name']} ({row['node']})" if row["name"] else row["node"])


def plain(text: object) -> str:
    """Replace non-printable characters with ``?``, so that untrusted text cannot control the terminal."""
    return "".join(c if c.isprintable() else "?" for c in str(text))
