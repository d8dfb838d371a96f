"""The agent's HTTP server, which serves health checks, metrics, cluster membership and prefix queries. It is a FastAPI
application that uvicorn runs on the agent's event loop.

Only the routes in :mod:`.admin_routes` change state, and they require a bearer token. So do lookups from other hosts
(:mod:`.access`). By default, the server listens on the loopback interface.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine
from typing import Annotated, Any, Final, TypeVar

import fastapi.routing
import uvicorn
from fastapi import FastAPI, Query, Request
from fastapi.responses import PlainTextResponse, Response
from fastapi.routing import APIRoute
from prometheus_client.exposition import CONTENT_TYPE_LATEST

import p2pkv
from p2pkv.agent.dashboard import view
from p2pkv.agent.dashboard.pages import add_pages
from p2pkv.agent.dashboard.prefixes import PrefixCounter
from p2pkv.agent.dashboard.types import CellResponse
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.bundle import Diagnostics
from p2pkv.agent.http import views
from p2pkv.agent.http.access import Access
from p2pkv.agent.http.admin_routes import add_admin
from p2pkv.agent.http.errors import add_error_handlers
from p2pkv.agent.http.limits import REQUEST_S, RequestLimits, RequireClientCertificate
from p2pkv.agent.http.openapi import add_schemas, lookup_route, route_schema
from p2pkv.agent.http.query_routes import ParsedQuery, QueryReader
from p2pkv.agent.http.status_routes import add_status, as_json
from p2pkv.agent.metrics import collector
from p2pkv.agent.ops.bundle import Operations
from p2pkv.agent.ops.explain import explain
from p2pkv.config import Http
from p2pkv.errors import ConfigError
from p2pkv.index.hashing import parse_hashes, salted
from p2pkv.query import scoring
from p2pkv.query.tokenizers import Tokenizers
from p2pkv.query.types import (
    Blocks,
    Conductor,
    LookupRequest,
    LookupResponse,
    Nodes,
    PlanRequest,
    PlanResponse,
    PromptQuery,
    QueryByHash,
    QueryByTokens,
    Readiness,
    ScoreCompletions,
    ScoreRequest,
    ScoreResponse,
    Scores,
)
from p2pkv.web.connection import LimitedHttpProtocol
from p2pkv.web.server import EmbeddedServer
from p2pkv.web.tls import HttpTls

log = logging.getLogger(__name__)

STOP_S: Final = 2.0
BLOCKS_LIMIT_MAX: Final = 10_000

_Query = TypeVar("_Query", bound=PromptQuery)


class _Route(APIRoute):
    """A FastAPI route that calls POST handlers directly, bypassing FastAPI's request parsing. The handlers decode the
    body themselves, which halves the cost of a query.
    """

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        if self.methods == {"POST"}:
            return self.endpoint
        # Newer versions of FastAPI would read the handler's source file during its first request.
        if read_source := getattr(fastapi.routing, "_extract_endpoint_context", None):
            read_source(self.endpoint)
        return super().get_route_handler()


def build_app(
    plane: DataPlane, diagnostics: Diagnostics, ops: Operations, prefixes: PrefixCounter, tokenizers: Tokenizers
) -> FastAPI:
    """Build the FastAPI application of one agent.

    Raises:
        ConfigError: the token file is unreadable or invalid.
    """
    app = FastAPI(title="p2pkv agent", version=p2pkv.__version__, openapi_url=None)
    app.router.route_class = _Route

    @app.get("/openapi.json", include_in_schema=False)  # FastAPI's own route would be no _Route
    async def schema() -> Response:
        return as_json(app.openapi())

    app.state.network = plane.network  # it watches the server's certificate files
    add_error_handlers(app)
    add_schemas(app)
    access = Access(plane)
    cell_view = view.CellView(plane, diagnostics, prefixes)
    queries = QueryReader(plane, tokenizers, plane.config.http.adapters)

    def query_route(
        path: str, summary: str, kind: type[_Query], response_type: Any, *error_statuses: int
    ) -> Callable[[Callable[[ParsedQuery[_Query]], Any]], None]:
        """Return a decorator that registers a function as the handler of a prompt query."""

        def add(handler: Callable[[ParsedQuery[_Query]], Any]) -> None:
            async def endpoint(request: Request) -> Response:
                await access.admit_lookup(request)
                query = await queries.resolve(request, kind)
                return as_json(handler(query), notes=query.notes)

            app.post(
                path, name=handler.__name__, summary=summary, **lookup_route(response_type, kind, *error_statuses)
            )(endpoint)

        return add

    # Routes are matched in order. This one comes first because routers call it for every request.
    @query_route(
        "/query_by_hash", "Get each node's cached tokens for block hashes (conductor).", QueryByHash, Conductor
    )
    def by_hash(query: ParsedQuery[QueryByHash]) -> Conductor:
        return scoring.query_prompts(plane, query.prompts, only=query.body.instance_id)

    @app.get("/healthz", response_class=PlainTextResponse, summary="Liveness: the event loop is responsive.")
    async def healthz() -> str:
        return "ok"

    @app.get("/readyz", summary="Readiness to serve requests.", **route_schema(Readiness, None, 503, refusal=Readiness))
    async def readyz() -> Response:
        state = plane.state.label
        try:
            plane.network.peers()
        except Exception:  # whatever the cause, an agent without a peer list cannot share blocks
            log.exception("readiness check failed: cannot list peers")
            state = "failing"
        return as_json(Readiness(state), 200 if state == "ready" else 503)

    @app.get("/metrics", summary="Prometheus metrics.", response_class=PlainTextResponse)
    async def scrape() -> Response:
        return Response(collector.render(plane, diagnostics), media_type=CONTENT_TYPE_LATEST)

    @app.get("/v1/nodes", summary="List this node and its peers.", **route_schema(Nodes))
    async def nodes() -> Response:
        await diagnostics.layouts.now()
        return as_json(views.nodes(plane, diagnostics.layouts.by_peer))

    @app.get("/v1/cell", summary="Get the dashboard's data for all nodes.", **route_schema(CellResponse))
    async def cell(request: Request) -> Response:
        with_prefixes = await access.may_look_up(request)
        return Response(await cell_view.json(with_prefixes=with_prefixes), media_type="application/json")

    @app.get("/v1/blocks", summary="List this node's blocks by namespace.", **lookup_route(Blocks, None, 422))
    async def blocks(
        request: Request,
        namespace: Annotated[str | None, Query(pattern="^[0-9a-f]{16}$")] = None,
        limit: Annotated[int, Query(ge=0, le=BLOCKS_LIMIT_MAX)] = 100,
    ) -> Response:
        if limit:
            await access.admit_lookup(request)
        return as_json(views.blocks(plane, None if namespace is None else int(namespace, 16), limit))

    @app.post(
        "/v1/lookup",
        summary="Get each node's matched blocks of a chain.",
        **lookup_route(LookupResponse, LookupRequest),
    )
    async def lookup(request: Request) -> Response:
        await access.admit_lookup(request)
        body, _, notes = await queries.read(request, LookupRequest)
        namespace = int(body.namespace, 16)
        return as_json(scoring.lookup(plane, namespace, salted(parse_hashes(body.hashes), namespace)), notes=notes)

    @query_route("/v1/score", "Get what each node would fetch and compute for a prompt.", ScoreRequest, ScoreResponse)
    def score(query: ParsedQuery[ScoreRequest]) -> ScoreResponse:
        return scoring.score(plane, query.prompts, tokens=query.tokens, candidates=query.body.candidates)

    @query_route("/v1/plan", "Explain this node's fetch plan for a prompt.", PlanRequest, list[PlanResponse])
    def plan(query: ParsedQuery[PlanRequest]) -> list[PlanResponse]:
        return explain(plane.service, query.prompts, prefill_ms=query.body.prefill_ms)

    @query_route("/query", "Get each node's cached tokens for token IDs (conductor).", QueryByTokens, Conductor)
    def by_tokens(query: ParsedQuery[QueryByTokens]) -> Conductor:
        return scoring.query_prompts(plane, query.prompts, only=query.body.instance_id)

    @query_route("/score_completions", "Score nodes by their cached blocks of a text prompt, weighted by tier (llm-d).",
              ScoreCompletions, Scores, 404)  # fmt: skip
    def score_completions(query: ParsedQuery[ScoreCompletions]) -> Scores:
        return scoring.weighted_scores(plane, query.prompts)

    add_status(app, plane, diagnostics)
    add_admin(app, plane, ops, queries, access)
    add_pages(app)
    return app


class HttpServer:
    """Runs uvicorn as a task on the agent's event loop."""

    def __init__(self, settings: Http, app: FastAPI) -> None:
        self._host, self._configured_port = settings.host, settings.port
        config = uvicorn.Config(
            RequestLimits(RequireClientCertificate(app) if settings.tls_authority else app),
            http=LimitedHttpProtocol,
            log_config=None,
            access_log=False,
            lifespan="off",
            timeout_keep_alive=30,
            timeout_graceful_shutdown=1,
            server_header=False,
            proxy_headers=False,  # no response depends on the client's address
        )
        config.load()
        if settings.tls_certificate:
            tls = HttpTls(settings)
            app.state.network.files.add(tls.latest)
            config.ssl = tls.context
        self._server = EmbeddedServer(config)
        self._task: asyncio.Task[None] | None = None
        self._socket: socket.socket | None = None

    @property
    def port(self) -> int:
        """The TCP port that the server listens on."""
        assert self._socket is not None
        port: int = self._socket.getsockname()[1]
        return port

    async def start(self) -> None:
        """Bind the HTTP port and start serving.

        Raises:
            ConfigError: the port is in use, or ``http.host`` is not an address of this machine.
        """
        await Request({"type": "http"}, asyncio.Future).is_disconnected()  # the first call imports AnyIO's backend
        family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
        self._socket = socket.socket(family, socket.SOCK_STREAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Connections inherit this timeout. Without it, closing one waits forever for a client that stops reading.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(REQUEST_S * 1e3))
        try:
            self._socket.bind((self._host, self._configured_port))
        except OSError as error:
            self._socket.close()
            raise ConfigError(
                "cannot bind the HTTP port",
                host=self._host,
                port=self._configured_port,
                reason=error.strerror,
                hint="Set http.port to a free port (0 = any), or http.enabled to false.",
            ) from error
        self._socket.listen(128)  # queue connections now; uvicorn would only listen a few milliseconds later
        self._task = asyncio.get_running_loop().create_task(self._server.serve(sockets=[self._socket]))

    async def stop(self) -> None:
        """Finish the requests in flight, waiting at most ``STOP_S`` seconds, and close the socket."""
        self._server.should_exit = True
        if self._task is not None:
            done, _ = await asyncio.wait([self._task], timeout=STOP_S)
            if not done:
                self._task.cancel()
                await asyncio.gather(self._task, return_exceptions=True)
        if self._socket is not None:
            self._socket.close()
