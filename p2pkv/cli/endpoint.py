"""An agent's HTTP endpoint, as commands reach it: by this host's settings, with its token and certificates.

On a node nothing has to be typed: the agent's own configuration says where it listens, and where its tokens are.
"""

from __future__ import annotations

import json
import os
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple
from urllib.parse import urlsplit

import typer

from p2pkv.agent import tokens
from p2pkv.config import Config, Given, Http, load
from p2pkv.errors import AgentUnavailable, Busy, ConfigError, InvalidArgument

SYSTEM_FILE: Final = Path("/etc/p2pkv/p2pkv.yaml")
"""Where docs/install.md puts it: a login shell has none of the service's variables."""
PORT: Final = 7840
TIMEOUT_S: Final = 90.0
"""An agent that asks a thousand nodes, half of them dead, takes a minute."""
ANSWER_BYTES_MAX: Final = 64 << 20
REASON_BYTES_MAX: Final = 2_000
TOKEN: Final = "P2PKV_TOKEN"
NOTE: Final = "p2pkv-note"

AgentOption = Annotated[
    str, typer.Option(metavar="HOST:PORT", help="An agent's HTTP endpoint; default: this node's, by its settings.")
]
ConfigOption = Annotated[
    Path | None,
    typer.Option(help=f"The agent's configuration file; default: $P2PKV_CONFIG, else {SYSTEM_FILE} if it is there."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


def settings(config: Path | None, overrides: Iterable[Given] = ()) -> Config:
    """Of this node's agent.

    Raises:
        ConfigError: they are not good.
    """
    if config is None and not os.environ.get("P2PKV_CONFIG") and os.access(SYSTEM_FILE, os.R_OK):
        config = SYSTEM_FILE
    return load(config, overrides=overrides)


class Fields(dict[str, Any]):
    """An object of an answer. Whoever reads a field that it lacks has asked somebody else than an agent of today."""

    def __missing__(self, name: str) -> Any:
        hint = "Is --agent an agent's HTTP endpoint, of this version?"
        raise AgentUnavailable("this is not what an agent answers", lacks=name, hint=hint)


def _decode(body: bytes) -> Any:
    return json.loads(body, object_hook=Fields)


class Answer(NamedTuple):
    """An agent's answer, and what it says beside it: what it leaves out."""

    body: Any
    note: str


class Endpoint:
    """One agent.

    Args:
        agent: as people name it; empty: this node's.
        config: this node's settings, or their file.

    Raises:
        ConfigError: this node's agent has no endpoint.
    """

    def __init__(self, agent: str, config: Path | Config | None = None) -> None:
        self.settings = config if isinstance(config, Config) else settings(config)
        http = self.settings.http
        if not agent and not http.enabled:
            hint = "Set http.enabled: true, and restart it; or name another agent with --agent."
            raise ConfigError("this node's agent has no HTTP endpoint", hint=hint)
        if not agent and not http.port:
            raise ConfigError("the agent's port is not known: http.port is 0", hint="Name it: --agent 127.0.0.1:PORT")
        self.url = endpoint(agent) if agent else _own(http)
        self._own = not agent
        self._opener = _opener(self.url, http, own=self._own)

    def get(self, path: str) -> Any:
        """What the agent answers; see :meth:`_ask`."""
        return self._ask(urllib.request.Request(self.url + path)).body

    def get_with(self, path: str, right: str) -> Any:
        """The same with a token that has a right."""
        return self._ask(self._with_token(urllib.request.Request(self.url + path), right)).body

    def text(self, path: str) -> str:
        """The same of what is no JSON."""
        return str(self._ask(urllib.request.Request(self.url + path), lambda body: body.decode(errors="replace")).body)

    def post(self, path: str, body: dict[str, Any], right: str) -> Any:
        """The same with a body."""
        return self.ask(path, body, right).body

    def ask(self, path: str, body: dict[str, Any], right: str = "") -> Answer:
        """The same with what the agent says beside its answer. Questions need no right."""
        request = urllib.request.Request(
            self.url + path, json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        return self._ask(self._with_token(request, right) if right else request)

    def _with_token(self, request: urllib.request.Request, right: str) -> urllib.request.Request:
        if token := self._token(right):
            request.add_unredirected_header("Authorization", f"Bearer {token}")
        return request

    def _ask(self, request: urllib.request.Request, decode: Callable[[bytes], Any] = _decode) -> Answer:
        """An answer.

        Raises:
            InvalidArgument: the agent refuses. Busy: it has too much to do. AgentUnavailable: none answers.
        """
        try:
            with self._opener.open(request, timeout=TIMEOUT_S) as response:
                return Answer(decode(response.read(ANSWER_BYTES_MAX)), response.headers.get(NOTE, ""))
        except urllib.error.HTTPError as error:
            reason, hint = _told(error)
            if error.code == HTTPStatus.SERVICE_UNAVAILABLE:
                raise Busy("the agent is busy", url=self.url, reason=reason, hint=hint) from error
            if error.code == HTTPStatus.UNAUTHORIZED:
                hint += f" Commands take it from {TOKEN}; without --agent, also from that file."
            raise InvalidArgument("the agent refuses", status=error.code, reason=reason, hint=hint) from error
        except (OSError, ValueError, HTTPException) as error:
            hint = "Does it run (systemctl status p2pkv), and would it start (p2pkv doctor)? Else name it with --agent."
            raise AgentUnavailable("no agent answers", url=self.url, reason=error, hint=hint) from error

    def _token(self, right: str) -> str:
        """Of the environment, else, for this node's agent alone, of its own file; none: the agent says what is
        missing."""
        if token := os.environ.get(TOKEN):
            return token
        path = self.settings.http.tokens
        if not path or not self._own:
            return ""
        try:
            return next((each.secret for each in tokens.read(path) if right in tokens.ROLES[each.role]), "")
        except ConfigError as error:
            hint = f"Do this as root or as the agent's user, or put a token into {TOKEN}. {error.hint}"
            raise ConfigError(error.message, hint=hint, **error.context) from error


def _own(http: Http) -> str:
    host = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}.get(http.host, f"[{http.host}]" if ":" in http.host else http.host)
    return f"http{'s' if http.tls_certificate else ''}://{host}:{http.port}"


def _opener(url: str, http: Http, *, own: bool) -> urllib.request.OpenerDirector:
    """Asks an agent itself, whatever proxy this shell has for the rest of the world. ``own``: it is this node's."""
    direct: list[urllib.request.BaseHandler] = [urllib.request.ProxyHandler({})]
    if url.startswith("https:"):
        direct.append(urllib.request.HTTPSHandler(context=_context(http, own=own)))
    return urllib.request.build_opener(*direct)


def _context(http: Http, *, own: bool) -> ssl.SSLContext:
    """Trusts the agents' authority and the system's, and shows this node's certificate where agents want one."""
    try:
        context = ssl.create_default_context()
        if own:  # whoever has signed its certificate, and whatever that names: others have to prove their name
            context.load_verify_locations(http.tls_certificate)
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.check_hostname = False
        if http.tls_authority:
            context.load_verify_locations(http.tls_authority)
            context.load_cert_chain(http.tls_certificate, http.tls_key)
        return context
    except OSError as error:
        hint = "Do this as root or as the agent's user: http.tls_* are its files."
        raise ConfigError("the certificates cannot be read", reason=error, hint=hint) from error


def endpoint(agent: str) -> str:
    """The base URL of an agent that is named as people name it: ``host``, ``host:port`` or ``http://host:port/``."""
    parts = urlsplit(agent if "://" in agent else f"http://{agent}")
    try:
        port = parts.port or PORT
    except ValueError:
        port = 0
    if not parts.hostname or not port or parts.scheme not in ("http", "https"):
        raise InvalidArgument("this names no agent", agent=agent, hint=f"For instance --agent 10.0.0.5:{PORT}")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}:{port}{parts.path.rstrip('/')}"


def _told(refusal: urllib.error.HTTPError) -> tuple[str, str]:
    """An agent's refusal: what is wrong, and what to do about it. Of whoever else answers: its text."""
    body = b""
    try:
        body = refusal.read(REASON_BYTES_MAX)
        told = json.loads(body)
        return str(told["error"]), str(told.get("hint") or "Correct what the reason names, and ask again.")
    except (OSError, HTTPException, ValueError, TypeError, KeyError):
        return body[:500].decode(errors="replace"), "Is --agent an agent's HTTP endpoint, of this version?"


def plain(text: object) -> str:
    """Text of others, without what a terminal would obey."""
    return "".join(c if c.isprintable() else "?" for c in str(text))
