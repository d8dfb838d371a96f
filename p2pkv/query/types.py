"""The request and response bodies of the agent's HTTP API. The structs validate requests and define the schema."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, field

TOKENS_MAX: Final = 1 << 21
HASHES_MAX: Final = 1 << 16
CANDIDATES_MAX: Final = 1 << 16
PROMPT_CHARS_MAX: Final = 1 << 20

Token = Annotated[int, Meta(ge=0, lt=1 << 32)]
Tokens = Annotated[list[Token], Meta(max_length=TOKENS_MAX)]
# The pattern is only documentation: p2pkv.index.hashing.parse_hashes validates hashes faster than a regex.
Hash = (
    Annotated[
        str,
        Meta(description="8 to 64 bytes in hexadecimal.", extra_json_schema={"pattern": "^([0-9a-fA-F]{2}){8,64}$"}),
    ]
    | Annotated[
        int,
        Meta(
            description="A block hash as an integer, as in vLLM's KV events.",
            extra_json_schema={"minimum": 0, "maximum": (1 << 64) - 1},
        ),
    ]
)
Hashes = Annotated[list[Hash], Meta(max_length=HASHES_MAX)]
Name = Annotated[str, Meta(max_length=512)]
Node = Annotated[str, Meta(pattern="^[0-9a-f]{16}$")]
NodeName = Annotated[str, Meta(description="The node's peer.name or host name. Not unique; empty if unknown.")]
Tenant = Annotated[
    Name | None, Meta(description='The tenant; omit it or use "default" for none. The field "tenant" is an alias.')
]
BlockSize = Annotated[
    Annotated[int, Meta(ge=1, le=1 << 20)] | None,
    Meta(description="Tokens per hashed block. Defaults to the value in the cache's layout."),
]
InstanceId = Annotated[Name | None, Meta(description="Restrict the result to this node id (16 hexadecimal digits).")]
Age = Annotated[float | None, Meta(description="Milliseconds since the last update from the node; null if none.")]


class PromptQuery(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The fields that all prompt queries share. The server ignores unknown fields, and lists them in a note in the
    response.
    """

    model: Annotated[str, Meta(max_length=512, description="The model name, as in the engines' layouts.")]
    lora_name: Annotated[Name | None, Meta(description="The name of the request's LoRA adapter.")] = None
    lora_path: Annotated[
        Name | None, Meta(description="The adapter's path as given to the engine. vLLM's block hashes cover it.")
    ] = None
    tenant_id: Tenant = None
    tenant: Annotated[Name | None, Meta(description="Another name for tenant_id.")] = None
    block_size: BlockSize = None
    cache_salt: Name | None = None
    extra_key: Annotated[Name | None, Meta(description="The request's extra_key, which SGLang's hashes cover.")] = None
    lmcache_tags: Annotated[
        Annotated[dict[Name, Name], Meta(max_length=8)] | None,
        Meta(description="The request's lmcache.tag.NAME values by NAME, in the request's order."),
    ] = None

    def __post_init__(self) -> None:
        if self.tenant_id is None:
            self.tenant_id = self.tenant
        elif self.tenant not in (None, self.tenant_id):
            raise ValueError("the fields tenant_id and tenant differ")


class QueryByTokens(PromptQuery, kw_only=True):
    """The body of ``POST /query`` (Mooncake's conductor API): a prompt as token ids."""

    token_ids: Tokens
    instance_id: InstanceId = None


class QueryByHash(PromptQuery, kw_only=True):
    """The body of ``POST /query_by_hash`` (Mooncake's conductor API): a prompt as the engine's block hashes."""

    hashes: Hashes = field(name="seq_hashes")
    instance_id: InstanceId = None


class ScoreRequest(PromptQuery, kw_only=True):
    """The body of ``POST /v1/score``: a prompt, as either token ids or block hashes, and the nodes to score."""

    token_ids: Tokens | None = None
    hashes: Hashes | None = None
    candidates: Annotated[
        Annotated[list[Node], Meta(max_length=CANDIDATES_MAX)] | None,
        Meta(description="The nodes to score. Defaults to every live node that has a matching layout."),
    ] = None


class PlanRequest(PromptQuery, kw_only=True):
    """The body of ``POST /v1/plan``, which asks how this node would fetch a prompt's KV blocks. The prompt is given as
    either token ids or block hashes.
    """

    token_ids: Tokens | None = None
    hashes: Hashes | None = None
    prefill_ms: Annotated[
        Annotated[float, Meta(gt=0, le=1e9)] | None,
        Meta(description="Prefill time per block. Defaults to the last value that a local engine reported, if any."),
    ] = None


class ScoreCompletions(PromptQuery, kw_only=True):
    """The body of llm-d's ``POST /score_completions``: a text prompt for a model listed in ``http.tokenizers``."""

    prompt: Annotated[str, Meta(max_length=PROMPT_CHARS_MAX)]


class LookupRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/lookup``: a chain of block hashes in one namespace."""

    namespace: Node
    hashes: Hashes


class Readiness(msgspec.Struct):
    """The agent's readiness to serve requests."""

    state: Annotated[str, Meta(description="starting, ready, draining or failing")]


class ConductorHit(msgspec.Struct):
    """The number of prefix tokens that one instance holds, in total and by storage medium."""

    longest_matched: int
    GPU: int
    DP: dict[str, int]
    CPU: int
    DISK: int


Conductor = dict[str, dict[str, ConductorHit]]
"""The response of Mooncake's conductor API: prefix cache hits, keyed by tenant and then by instance (node id)."""


Scores = dict[str, float]
"""The response of ``/score_completions``: each node's prefix cache score, keyed by the ``host:port`` of the node's
agent.
"""


class Tiers(msgspec.Struct):
    """Block counts by storage tier."""

    hbm: int
    dram: int
    ssd: int
    shared: int


class LookupRow(msgspec.Struct, kw_only=True):
    """One node's result in a block lookup. ``depth`` is the number of consecutive leading blocks that the node holds,
    and ``held`` is the total number of requested blocks that it holds.
    """

    node: Node
    me: bool = field(name="self")
    depth: int
    held: int
    tiers: Tiers
    age_ms: Age


class LookupResponse(msgspec.Struct):
    """The result of a block lookup. ``local`` is the length of the prefix held by this node, and ``anywhere`` is the
    length of the prefix held by all live nodes combined. Both are in blocks.
    """

    namespace: Node
    blocks: int
    local: int
    anywhere: int
    nodes: list[LookupRow]


class ScoredNode(msgspec.Struct, kw_only=True):
    """The work that one node would have to do to serve a prompt.

    The node holds the first ``depth`` KV blocks of the prompt, and ``tiers`` counts these blocks by storage tier. The
    node could extend this prefix by fetching ``fetch_blocks`` blocks, or ``fetch_bytes`` bytes, from other nodes. It
    would have to prefill the remaining ``compute_tokens`` tokens.
    """

    node: Node
    me: bool = field(name="self")
    namespace: Node
    blocks: int
    block_tokens: int
    depth: int
    tiers: Tiers
    fetch_blocks: int
    fetch_bytes: int
    compute_tokens: int
    age_ms: Age


class ScoreResponse(msgspec.Struct):
    """The scored nodes, sorted by tokens to prefill and then by bytes to fetch. ``tokens`` is the prompt's length."""

    tokens: int
    candidates: list[ScoredNode]


class PlanRun(msgspec.Struct, kw_only=True):
    """A contiguous range of blocks that a fetch plan reads from one source. The range starts at block index ``first``
    of the prompt and is ``blocks`` blocks long.
    """

    node: Node
    me: bool = field(name="self")
    tier: str
    first: int
    blocks: int
    ends_ms: float


class PlanSource(msgspec.Struct, kw_only=True):
    """The current performance estimates for one source of KV blocks.

    ``setup_ms`` is the time needed to connect to the source before reading. ``spread`` is the relative variation of the
    throughput. ``failing`` is the fraction of blocks that are missing or corrupt. ``age_s`` is the time since the last
    measurement.
    """

    node: Node
    tier: str
    blocks: int
    bytes_per_s: float
    first_byte_ms: float
    busy_ms: float
    setup_ms: float
    spread: float
    failing: float
    age_s: float | None
    answers: bool


class PlanPart(msgspec.Struct, kw_only=True):
    """One KV cache group of one shard in a fetch plan.

    ``cached_tokens`` is the longest prefix that this part alone would allow. ``fetch_blocks`` is the number of its
    blocks that this node would read from peers or shared storage. It is 0 for a shard that another node loads.
    """

    namespace: Node
    shard: int
    group: int
    window_tokens: int
    cached_tokens: int
    fetch_blocks: int


class PlanResponse(msgspec.Struct, kw_only=True):
    """A plan for fetching a prompt's KV blocks.

    The prompt has ``blocks`` blocks. The node would fetch the first ``stop`` of them, in an estimated ``pull_ms``
    milliseconds. ``runs`` lists the block ranges to fetch and the source of each range.

    ``why`` is a reason code that explains why the fetch stops at ``stop``. ``why_text`` is a human-readable
    explanation, whose wording may change.

    ``rest_ms`` is the time to prefill the blocks that are not fetched. ``without_ms`` is the time to prefill all blocks
    without fetching. Both are null if the prefill rate is unknown.

    ``parts`` is empty unless the cache has several KV cache groups or shards, or a sliding window. ``stop`` is then a
    prefix that all parts allow, and ``pull_ms`` covers all parts that this node loads. ``runs`` and ``sources``
    describe the part that ``namespace`` names.
    """

    namespace: Node
    blocks: int
    block_bytes: int
    block_tokens: int
    stop: int
    why: str
    why_text: str
    pull_ms: float
    rest_ms: float | None
    without_ms: float | None
    runs: list[PlanRun]
    sources: list[PlanSource]
    parts: list[PlanPart] = []


class BlockOutcomes(msgspec.Struct, frozen=True):
    """The number of blocks that a node's engines have requested since it started, by outcome.

    ``recompute`` counts blocks that peers held, but that were faster to recompute than to fetch.
    """

    local: int
    peer: int
    miss: int
    recompute: int


class LocalNodeInfo(msgspec.Struct):
    """The identity, transports and cache usage of the node that answers the request."""

    node: Node
    epoch: int
    address: str
    socket: str
    transports: list[str]
    why_no_nixl: str
    arena_bytes: int
    live_bytes: int
    blocks: int
    engines: list[str]
    hbm_bytes: int = 0
    hbm_blocks: int = 0
    name: NodeName = ""


class MemberRow(msgspec.Struct, kw_only=True):
    """This node's view of a cluster member. ``entries`` is the number of the member's KV blocks in this node's prefix
    index.
    """

    node: Node
    name: NodeName = ""
    address: str
    state: str
    age_ms: Age
    rtt_ms: float | None
    entries: int


class PeerRow(MemberRow, kw_only=True):
    """This node's view of one peer."""

    epoch: int
    http: str
    seq: int
    transports: list[str]
    transport: str
    layout_conflicts: list[str]


class SeedRow(msgspec.Struct):
    """A seed address through which this node cannot join the cluster. ``why`` is a reason code, ``text`` explains the
    failure, and ``hint`` suggests a fix.
    """

    address: str
    why: str
    text: str
    hint: str


class Nodes(msgspec.Struct, kw_only=True):
    """The members of the cluster: this node and its peers. Also lists the seed addresses through which this node could
    not join.
    """

    me: LocalNodeInfo = field(name="self")
    peers: list[PeerRow]
    unmet_seeds: list[SeedRow]


class NamespaceBlocks(msgspec.Struct):
    """This node's blocks in one namespace: their count, and a sample of their hashes."""

    namespace: Node
    layout: dict[str, Any]
    count: int
    hashes: list[str]


class Blocks(msgspec.Struct):
    """The KV blocks that this node holds, grouped by namespace. The request's limit applies to the total number of
    hashes across all namespaces.
    """

    node: Node
    namespaces: list[NamespaceBlocks]
