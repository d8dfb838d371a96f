"""Probes the workers behind an NVIDIA Dynamo frontend, by pinning each request to one of them.

The frontend does not expose its workers' metrics, so only the connector's own report shows a hit or explains a miss.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from p2pkv.cli.verification import causes
from p2pkv.cli.verification.answers import Answer, Metrics
from p2pkv.cli.verification.causes import Cause
from p2pkv.cli.verification.engine import Engine, Reply
from p2pkv.cli.verification.server import Server
from p2pkv.cli.verification.vllm import Choice, Transfer, completion_request
from p2pkv.connectors.link.verify_reports import SALT_PREFIX
from p2pkv.errors import InvalidArgument, Unavailable

LOGPROBS_MAX: Final = 5
INVALID_REQUEST: Final = "Invalid request"
"""All that the frontend says about a token outside the vocabulary, or about a worker of another model."""


class _Instance(msgspec.Struct):
    instance_id: int
    namespace: str
    component: str
    endpoint: str


class _Health(msgspec.Struct):
    instances: list[_Instance]


class _Role(msgspec.Struct):
    workers: int


class _Namespace(msgspec.Struct):
    ready: bool
    worker_types: dict[str, _Role]


class _Readiness(msgspec.Struct):
    namespaces: dict[str, _Namespace]


class _Route(msgspec.Struct):
    prefill_worker_id: int | None = None
    decode_worker_id: int | None = None


class _EngineData(msgspec.Struct):
    kv_transfer_params: Transfer | None = None


class _Extension(msgspec.Struct):
    worker_id: _Route = msgspec.field(default_factory=_Route)
    engine_data: _EngineData = msgspec.field(default_factory=_EngineData)


class _Completion(msgspec.Struct):
    choices: list[Choice]
    nvext: _Extension = msgspec.field(default_factory=_Extension)


class DynamoWorker(Engine):
    """A worker that prefills. In a disaggregated deployment, ``decoder_id`` is the worker that answers for it."""

    vocabulary_error = INVALID_REQUEST

    def __init__(self, server: Server, model: str, worker_id: int, decoder_id: int | None = None) -> None:
        super().__init__(server, model)
        self.url = f"{server.url}#{worker_id:x}"  # as in the label worker_id of its metrics
        self.hands_over = decoder_id is not None
        self._worker_id = worker_id
        self._decoder_id = decoder_id

    def metrics(self) -> Metrics:
        """Return no metrics."""
        return Metrics()

    def problem(self, answer: Answer) -> Cause | None:
        """Return the reason why this worker cannot share with any other, if there is one."""
        if answer.report is None:
            workers = self.url if self._decoder_id is None else f"{self.url} or the decode worker {self._decoder_id:x}"
            todo = "Connect it with this version of p2pkv (docs/dynamo.md). Only dynamo.vllm workers can be verified."
            return Cause("no-connector", f"{workers} has no p2pkv connector that reports its hits", todo)
        if answer.report.failed_check:
            return causes.sharing_disabled(self.url, answer.report.failed_check)
        return causes.no_agent(self.url) if answer.report.node == "" else None

    def serves_model(self) -> bool:
        """Return whether the frontend accepts this worker for the model."""
        try:
            self.probe([[1]], SALT_PREFIX)
        except InvalidArgument as error:
            if INVALID_REQUEST not in error.problem:
                raise
            return False
        return True

    def _generate(self, prompts: Sequence[list[int]], salt: str) -> Reply:
        route = {"backend_instance_id": self._worker_id}
        if self._decoder_id is not None:
            route = {"prefill_worker_id": self._worker_id, "prefill_dp_rank": 0, "decode_worker_id": self._decoder_id}
        extension = {**route, "dp_rank": 0, "cache_salt": salt, "extra_fields": ["worker_id", "engine_data"]}
        body = completion_request(self.model, prompts, LOGPROBS_MAX) | {"nvext": extension}
        response = self._server.call("/v1/completions", _Completion, body)
        taken = response.nvext.worker_id
        if self._worker_id not in (taken.prefill_worker_id, taken.decode_worker_id):
            hint = "Use a frontend with --router-mode kv, and bypass any proxy that removes nvext."
            raise Unavailable("the frontend did not confirm the chosen worker", url=self.url, hint=hint)
        transfer = response.nvext.engine_data.kv_transfer_params or Transfer()
        return Reply([choice.finite for choice in response.choices], transfer.p2pkv)


def workers_of(frontend: Server, model: str) -> list[DynamoWorker]:
    """Return the workers that prefill a model's prompts."""
    model = frontend.model(model).id
    instances = frontend.call("/health", _Health).instances
    readiness = frontend.call(f"/v1/models/{quote(model)}/ready", _Readiness)
    workers = []
    for name, namespace in sorted(readiness.namespaces.items()):
        if not namespace.ready:
            continue
        members = [instance for instance in instances if instance.namespace == name and instance.endpoint == "generate"]
        candidates = [DynamoWorker(frontend, model, *route) for route in _routes(members, namespace)]
        has_other_members = len(members) > sum(role.workers for role in namespace.worker_types.values())
        may_be_rejected = has_other_members or "encode" in namespace.worker_types
        workers += [worker for worker in candidates if not may_be_rejected or worker.serves_model()]
    return workers


def _routes(members: Sequence[_Instance], namespace: _Namespace) -> list[tuple[int, int | None]]:
    """Return the ID of each worker that prefills, and that of its decode worker if it needs one."""
    if "prefill" not in namespace.worker_types:
        return [(worker_id, None) for worker_id in sorted({member.instance_id for member in members})]
    prefillers = sorted(member.instance_id for member in members if member.component == "prefill")
    decoders = sorted(member.instance_id for member in members if member.component == "backend")
    if not prefillers or not decoders:
        hint = "They must have Dynamo's default component names, prefill and backend."
        raise InvalidArgument("cannot tell the frontend's prefill workers from its decode workers", hint=hint)
    # The decode worker of the first request caches the prompt, and would not use the KV that the others load.
    return [(prefillers[0], decoders[0]), *((worker_id, decoders[-1]) for worker_id in prefillers[1:])]
