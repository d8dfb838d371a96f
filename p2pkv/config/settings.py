"""All settings by section, each with its type, allowed values, default and description.

``scripts/write_configuration.py`` generates docs/configuration.md and the Helm chart's schema from this file.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from p2pkv.config.values import (
    ENDPOINT,
    ENGINE_EVENTS,
    ENGINE_NAMES,
    GROUP,
    GRPC_ADDRESS,
    HEADER_NAME,
    PATH,
    PATH_OR_URL,
    address,
    mode,
    named_integer,
    named_path,
    number,
    own_host,
    pair,
    percent,
    policy,
    size,
    text,
)
from p2pkv.paths import default_socket_path

Port = Annotated[int, number(0, 65_535)]


class Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of the configuration sections: keyword-only, frozen, and rejecting unknown fields."""


class Engine(Section, frozen=True):
    """Settings for the Unix socket through which engines on this host connect to the agent."""

    socket: Annotated[str, PATH] = ""
    """Path of the Unix socket that engines connect to. If empty, defaults to `$XDG_RUNTIME_DIR/p2pkv/agent.sock`. If
    that variable is unset, the agent uses `/run/p2pkv/agent.sock` if writable, and otherwise `p2pkv-UID/agent.sock`
    under `$TMPDIR` or `/tmp`. Engines search all of these locations.
    """
    socket_mode: Annotated[str, mode("0600", "0660", "0666")] = "0600"
    """File mode of the engine socket. `0600` allows only the agent's user, `0660` also allows members of
    `socket_group`, and `0666` allows every user. Any process that connects can read and write the cache, and can
    therefore learn about prompts and alter model output.
    """
    socket_group: Annotated[str, GROUP] = ""
    """Group of the engine socket (name or GID), for engines that run as another user. Empty: the agent's group."""
    tenants: Annotated[tuple[str, ...], pair("user", "tenant")] = ()
    """Maps the user that an engine runs as (name or UID) to the tenants whose caches it may read and write. `default`
    stands for caches without a tenant. Empty: no restriction. See [tenants](security.md#engines-and-tenants)."""
    directory: bool = True
    """Share the index of locally cached blocks with engines through shared memory, so that they can read those blocks
    without a request to the agent.
    """
    connections_max: Annotated[int, number(1, 65_536)] = 256
    """Maximum number of connections from engines and their workers. Further connections are rejected."""
    in_flight_max: Annotated[int, number(1, 65_536)] = 256
    """Maximum number of in-flight requests per engine connection. Further requests fail as busy."""
    regions_max: Annotated[int, number(1, 1_024)] = 64
    """Maximum number of shared-memory regions that one engine connection may map."""


class Store(Section, frozen=True):
    """Settings for the KV cache tier in host memory."""

    capacity: Annotated[str, size(percent_of="the memory available at start")] = "25%"
    """Size of the arena, the shared-memory area that holds this node's blocks. A larger arena raises the hit rate and
    leaves less memory for the rest of the host."""
    keeper: Annotated[str, PATH] = ""
    """Unix socket of this node's [keeper](restarts.md#the-keeper), which keeps the memory tier across restarts of the
    agent. The keeper allocates the whole arena before the agent starts, regardless of `prefault`. Empty: the agent
    creates its own arena, which is lost when it exits."""
    extent: Annotated[str, size(4_096, 1 << 40, word="auto")] = "auto"
    """Size of the chunks in which arena memory is assigned to each KV block format (a model's block size and layout).
    `auto` selects 2 MiB to 64 MiB, depending on the arena's capacity.
    """
    huge_pages: Literal["auto", "huge", "thp", "none"] = "auto"
    """Back the arena with huge pages, which reduces TLB misses and page faults. `huge` requires reserved huge pages,
    `thp` requires transparent huge pages, and `auto` uses whichever is available."""
    prefault: Annotated[str, size(percent_of="the arena", word="auto")] = "auto"
    """Amount of arena memory to fault in at startup, in the background. The rest is faulted in on first write, which
    makes that write several times slower. `auto` faults in the whole arena, as long as a quarter of the host's or
    container's memory stays available. `100%` faults in the whole arena unconditionally.
    """
    lock_memory: bool = False
    """Lock the whole arena in memory at startup. Requires a memory-lock limit (`ulimit -l`) of at least the arena's
    size. RDMA pins the arena regardless of this setting."""
    eviction: Annotated[str, policy("reuse", "lru", "s3-fifo", "none", ours="reuse")] = "lru"
    """[Eviction policy](eviction.md) for a full arena. `lru` evicts the least recently used blocks,
    `reuse` those least likely to be reused. `none` evicts nothing, so a full arena rejects new blocks."""
    quotas: Annotated[tuple[str, ...], pair("tenant", "size")] = ()
    """Per-tenant limits on arena usage, as `tenant=20%` or `tenant=50GiB`. The name `default` stands for blocks without
    a tenant. When a tenant exceeds its quota, its least recently used blocks are evicted. The remaining capacity is
    reserved for tenants that have no quota.
    """
    lease_ttl_ms: Annotated[int, number(100, 600_000, "ms")] = 10_000
    """Maximum duration of a read lease, which protects blocks from eviction while a peer or an engine copies them. A
    longer lease tolerates slower readers, and a shorter lease frees memory sooner after a reader crashes. Blocks pinned
    with `cache.hold` are exempt: they stay pinned until released, for up to a day.
    """
    leases_max: Annotated[int, number(16, 10_000_000)] = 65_536
    """Maximum number of concurrent leases. Further lease requests are rejected."""
    copy_threads: Annotated[int, number(0, 64)] = 0
    """Number of threads that [checksum and copy blocks](gpu.md#cores). 0: a quarter of the host's CPUs or 6, but
    two fewer than the agent's CPU limit; at least 2 and at most 32."""


class Pool(Section, frozen=True):
    """Settings for [the pool](placement.md#the-pool), in which the arenas of a rack work as one cache."""

    enabled: bool = True
    """Once the arena is full, borrow peers' prompts instead of keeping copies, and forward prompts to peers before they
    are evicted. Needs the policy `lru` or `reuse`. If false, the node still reads from peers and serves them."""
    bandwidth: Annotated[str, size(1 << 20, percent_of="the link's speed", word="auto")] = "auto"
    """Maximum bytes per second that this node hands to peers in the background. `auto`: two thirds of the measured
    throughput, yielding to engines' reads. Other values are fixed; a percentage of an unknown speed assumes 10 Gb/s."""


class Retention(Section, frozen=True):
    """Limits on [retention](retention.md), with which clients keep a prefix in the cache for a time."""

    share: Annotated[str, percent(50)] = "25%"
    """Share of the arena, and of the disk tier, that retained blocks may take. A larger share accepts more leases, and
    leaves less space for other prompts. If 0, this node holds no leases."""
    quotas: Annotated[tuple[str, ...], pair("tenant", "size")] = ()
    """Per-tenant limits on retained blocks, as `tenant=50GiB` or as `tenant=20%` of what `retention.share` allows. The
    name `default` stands for blocks without a tenant. The limit of any other tenant is an equal share among the tenants
    that use this node."""
    ttl_max_s: Annotated[float, number(1, 604_800, "s", whole=False)] = 3_600.0
    """Maximum duration of a lease. Longer requests are shortened to this value."""


class Disk(Section, frozen=True):
    """The [disk tier](tiers.md), which keeps blocks evicted from memory and survives restarts."""

    path: Annotated[tuple[str, ...], PATH] = ()
    """Directories of the disk tier, one per local disk (preferably NVMe). Each directory must be dedicated to the disk
    tier. If empty, the disk tier is disabled.
    """
    capacity: Annotated[str, size(4 << 20, 1 << 60)] = "100GiB"
    """Size of the disk tier in each directory. The space is allocated at startup."""
    write: Literal["reused", "all", "through"] = "all"
    """[Write policy](placement.md#writes) of the disk tier. `all` writes every prompt before its eviction from
    memory. `reused` skips prompts that occurred only once, which saves SSD wear. `through` writes every block as soon
    as an engine stores it, so that the block survives a crash.
    """
    quotas: Annotated[tuple[str, ...], pair("tenant", "size")] = ()
    """Per-tenant limits on disk tier usage, in the same format as `store.quotas`."""
    write_max_per_day: Annotated[str, size(1, 1 << 60, word="")] = ""
    """Maximum number of bytes written to the disk tier per day, to limit SSD wear. Empty: no limit."""
    threads: Annotated[int, number(1, 256)] = 16
    """Number of concurrent disk reads per directory."""
    stop_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 5.0
    """Maximum time that the agent spends at shutdown writing in-memory blocks to disk. The hottest blocks are written
    first.
    """


class Shared(Section, frozen=True):
    """[Shared storage](tiers.md): the lowest tier, which all nodes can reach and which outlives any node."""

    url: Annotated[str, PATH_OR_URL] = ""
    """Location of shared storage: a directory that all nodes mount, `s3://bucket/prefix`, `gs://bucket/prefix`,
    `az://container/prefix` or `redis://host:6379/0`. Cloud credentials and endpoints come from the provider's standard
    environment variables. If empty, shared storage is disabled.
    """
    capacity: Annotated[str, size(1 << 20, 1 << 62, word="")] = "1TiB"
    """Total size limit of shared storage. Above it, the least recently used blocks are deleted. Empty: no limit."""
    keep_hours: Annotated[int, number(0, 1_000_000)] = 0
    """Delete blocks from shared storage that have not been used for this many hours. 0: no age limit."""
    write: Literal["reused", "all", "through", "none"] = "reused"
    """Write policy for shared storage. `reused` writes a block that is evicted from memory only if the block has been
    reused, `all` writes every evicted block, and `through` writes every block as soon as an engine stores it (see
    `disk.write`). `none` makes shared storage read-only for this node.
    """
    threads: Annotated[int, number(0, 256)] = 0
    """Number of concurrent reads from shared storage, and the most concurrent writes if above 4. 0: both
    [adapt to the storage](tiers.md#io-in-flight).
    """
    stop_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 5.0
    """Maximum time that the agent spends at shutdown writing in-memory blocks to shared storage. The hottest blocks are
    written first.
    """


class Peer(Section, frozen=True):
    """Settings for communication between agents: the TCP and UDP listen port, peer discovery, authentication and
    gossip.
    """

    host: Annotated[str, own_host("an address of this host")] = "127.0.0.1"
    """Address on which the agent listens for peer connections. A non-loopback address requires either a key file
    (`keys`) or the `insecure` setting.
    """
    port: Port = 7841
    """TCP and UDP port for peers. 0: any free port."""
    advertise: Annotated[str, address(or_host=True)] = ""
    """Address that peers use to connect to this agent. If empty, the agent advertises the `host:port` that it listens
    on. If `host` is `0.0.0.0` or `::`, the agent detects its own address.
    """
    cell: Annotated[str, text("a name")] = "default"
    """Name of the cell (the cluster of agents that share a cache). Agents communicate only within their own cell."""
    seeds: Annotated[tuple[str, ...], address()] = ()
    """Addresses of running agents to contact when joining the cluster. One reachable address is enough."""
    dns: Annotated[str, address(or_srv=True)] = ""
    """DNS name for discovering peers: a Kubernetes headless service or a name with SRV records. The agent contacts the
    resolved addresses to join the cluster. The name is resolved every 10 s while no peer is known, and every 5 minutes
    afterwards.
    """
    zeroconf: bool = False
    """Use multicast DNS to discover other agents on the local network and join their cluster."""
    keys: Annotated[str, PATH] = ""
    """Path of the [key file](security.md#keys) with the shared keys that authenticate agents to each other. The file
    is reloaded when it changes. If empty, no shared key is used.
    """
    tls_certificate: Annotated[str, PATH] = ""
    """PEM file with this agent's certificate. Setting it together with `tls_key` and `tls_authority` enables mutual TLS
    between agents, which lowers throughput. All three files are reloaded when they change.
    """
    tls_key: Annotated[str, PATH] = ""
    """PEM file with the private key of `tls_certificate`."""
    tls_authority: Annotated[str, PATH] = ""
    """PEM file with the certificate authorities that sign peers' certificates."""
    name: str = ""
    """Name of this node in the dashboard, command output and logs, truncated to 63 characters. The name need not be
    unique, and defaults to the host name. The Helm chart sets it to the name of the Kubernetes node that the agent runs
    on.
    """
    rack: str = ""
    """Label of this node's rack, used to estimate transfer times from peers that have not been measured yet. Peers in
    the same rack are assumed to have lower latency. Peers in other racks are assumed to have less bandwidth, because
    they share their rack's uplink. Only nodes with the same label form a
    [pool](placement.md#the-pool).
    """
    insecure: bool = False
    """Allow the agent to listen on a non-loopback `host` without a key file (`keys`). Anyone who can reach the port can
    then join the cluster.
    """
    heartbeat_ms: Annotated[int, number(10, 60_000, "ms")] = 200
    """Interval between heartbeats of an idle node. A shorter interval detects lost updates sooner and costs every peer
    more CPU."""
    flush_ms: Annotated[int, number(1, 10_000, "ms")] = 100
    """Interval at which this node publishes batches of index updates. A longer interval costs less CPU, but peers
    learn about new blocks later."""
    frames_per_s: Annotated[int, number(10, 1_000_000)] = 5_000
    """Approximate maximum number of gossip datagrams that this node sends per second. In a large cluster, the agent
    stays within this limit by sending heartbeats and index updates less often. With the default limit and 1,000 nodes,
    both intervals are 200 ms. A longer heartbeat interval also lengthens the failure detection timeout.
    """
    hold_ms: Annotated[int, number(0, 10_000, "ms")] = 200
    """Time window for coalescing index updates. Changes to one block within this window are published as a single
    update.
    """
    silence_ms: Annotated[int, number(30, 600_000, "ms")] = 3_000
    """Failure detection timeout. A peer that sends nothing for this long is marked unreachable, and its blocks are not
    fetched. The effective timeout is never shorter than 15 heartbeat intervals. The value must be at least 3 times
    `heartbeat_ms`. A shorter timeout detects failures sooner, but marks more slow nodes as unreachable.
    """
    purge_s: Annotated[float, number(1, 86_400, "s", whole=False)] = 60.0
    """Time after which the blocks of an unreachable peer are removed from the index."""
    hand_over_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 0.0
    """Maximum time that the agent waits at shutdown for peers to copy the blocks that exist only on this node.
    `p2pkv drain` performs the same handover. Set the service manager's stop timeout about 30 s higher than this value.
    If 0, or while a keeper keeps its memory, the agent shuts down without handing over blocks.
    """
    members_max: Annotated[int, number(1, 4_096)] = 1_024
    """Maximum number of agents in the cell. Further agents cannot join."""
    index_budget: Annotated[str, size(64 << 10, 64 << 30)] = "4GiB"
    """Memory budget of the prefix index, allocated as needed. If the cell's blocks do not fit, the largest nodes
    announce [only a sample](algorithm.md#prefix-index), and remote hits get slightly shorter. The smallest budget among
    the cell's agents and routers applies to all of them.
    """
    handshake_ms: Annotated[int, number(10, 60_000, "ms")] = 2_000
    """Timeout for the handshake of a peer connection, after which the connection is closed."""
    connections_max: Annotated[int, number(8, 1_000_000)] = 8_192
    """Maximum number of incoming peer connections."""
    send_queue: Annotated[str, size(4_096, 1 << 40)] = "64MiB"
    """Maximum size of the send queue for one peer. A peer whose queue exceeds this size is disconnected."""


class Transport(Section, frozen=True):
    """Settings for transferring KV block data between nodes."""

    kind: Literal["auto", "tcp", "nixl"] = "auto"
    """Transport for block data. `auto`: NIXL for peers that RDMA reaches, otherwise TCP."""
    deadline_ms: Annotated[int, number(1, 600_000, "ms")] = 2_000
    """Default timeout for an engine's block read requests, used when a request does not specify a deadline."""
    in_flight: Annotated[str, size(percent_of="the arena")] = "50%"
    """Maximum total size of the blocks being fetched concurrently. Further fetches are queued."""
    serve_max: Annotated[str, size(1, 1 << 50, percent_of="the link", word="")] = ""
    """Maximum bytes per second that this node serves to peers. Further requests fail as busy. Empty: no limit."""
    stall_ms: Annotated[int, number(1, 600_000, "ms")] = 500
    """Time without receiving data after which a peer is considered stalled. A stalled peer is sent no new block
    requests until it responds again. A request that is already in flight is abandoned only when its deadline passes,
    when recomputing its blocks becomes faster than waiting, or when the peer has been silent for `peer.silence_ms`.
    """
    streams: Annotated[int, number(0, 64)] = 0
    """Maximum number of parallel TCP connections for one large block transfer. More connections saturate faster links
    but use more sockets. 0 selects 4 connections, or up to 16 on hosts with many CPUs.
    """
    stream_bytes: Annotated[str, size(4_096, 1 << 40)] = "8MiB"
    """Approximate minimum amount of data per TCP connection when a block transfer is split across parallel connections.
    The number of connections is the transfer size divided by this value, rounded down, with a minimum of 1 and a
    maximum set by `streams`.
    """
    idle_connections: Annotated[int, number(1, 1_024)] = 8
    """Number of idle TCP connections kept open per peer. During a burst of block transfers, more connections may stay
    open temporarily.
    """
    allow_bbr: bool = False
    """Allow BBR congestion control for block transfers. Transfers normally use the host's default algorithm. If that
    algorithm is BBR and this setting is off, CUBIC or Reno is used instead, because BBR stalls on bursty traffic.
    Enable this setting for long-distance links with packet loss.
    """
    nixl_devices: Annotated[str, text("as UCX_NET_DEVICES")] = ""
    """Network devices for NIXL, such as `mlx5_0:1`. If empty, the host's [RDMA devices](gpu.md#devices) are detected
    automatically, or `lo` is used if the agent is on a loopback address. An engine worker uses those of the devices
    that it has, or detects its own if it has none of them.
    """
    nixl_tls: Annotated[str, text("as UCX_TLS")] = ""
    """UCX transports that NIXL uses in the agent and in engine workers. `cuda_copy` is added where NIXL requires it.
    If empty, UCX selects the transports.
    """
    nixl_all_rails: bool = False
    """Let each engine worker use all rails instead of those nearest to its GPU. Enable this if the network does not
    route between rails. Each worker then registers its KV cache with every port.
    """
    nixl_backend: Literal["ucx", "libfabric"] = "ucx"
    """NIXL's backend in the agent and in engine workers, which must be the same on all nodes. NIXL recommends
    `libfabric` for AWS EFA; it is [untested](gpu.md#what-is-untested).
    """
    quarantine: Annotated[str, size(percent_of="the arena")] = "25%"
    """Maximum amount of arena memory that may be held for abandoned NIXL reads. Such a read may still write to its
    destination memory, so the memory cannot be reused yet. When this limit is exceeded, the NIXL worker process is
    restarted.
    """
    quarantine_s: Annotated[float, number(0.1, 86_400, "s", whole=False)] = 30.0
    """Maximum time that an abandoned NIXL read may remain unfinished before the NIXL worker process is restarted."""


class Http(Section, frozen=True):
    """Settings for the agent's HTTP endpoint, which serves health checks, metrics, lookups and administration."""

    enabled: bool = True
    """Serve the HTTP endpoint."""
    host: Annotated[str, own_host("an address of this host or 0.0.0.0")] = "127.0.0.1"
    """Address on which the HTTP endpoint listens. Any client that reaches it can read the cluster's nodes, models and
    metrics. Prompt lookups need a [token](security.md#tokens), except on loopback.
    """
    port: Port = 7840
    """HTTP port. 0: any free port."""
    tokenizers: Annotated[tuple[str, ...], named_path("model")] = ()
    """Path of each model's `tokenizer.json`, for lookups by prompt text. Requires the `tokenizers` package."""
    adapters: Annotated[tuple[str, ...], named_path(here=False)] = ()
    """LoRA adapters as `name=path`, exactly as passed to the engines (vLLM's `--lora-modules`). Needed for lookups from
    routers that identify an adapter only by name.
    """
    tokens: Annotated[str, PATH] = ""
    """Path of a file of [bearer tokens](security.md#tokens) that authorize administrative requests, and prompt lookups
    from other hosts. The file is reloaded when it changes. If empty, the HTTP API is read-only.
    """
    tls_certificate: Annotated[str, PATH] = ""
    """PEM file with the HTTP server's certificate. Setting it together with `tls_key` enables HTTPS. The TLS files are
    reloaded when they change.
    """
    tls_key: Annotated[str, PATH] = ""
    """PEM file with the private key of `tls_certificate`."""
    tls_authority: Annotated[str, PATH] = ""
    """PEM file with the certificate authorities that sign client certificates. If set, every route except `/healthz`,
    `/readyz` and `/metrics` requires a client certificate."""


class Events(Section, frozen=True):
    """[KV events](kv-events.md) in vLLM's format, for routers that subscribe to them. Requires the `pyzmq` package."""

    publish: Annotated[str, ENDPOINT] = ""
    """Endpoint on which this node publishes KV events for its tiers, such as `tcp://127.0.0.1:5557`, or `tcp://*:5557`
    for remote subscribers. Subscribers learn the block hashes of prompts. Empty: disabled."""
    replay: Annotated[str, ENDPOINT] = ""
    """ZeroMQ endpoint on which subscribers can request a replay of missed KV events, such as `tcp://127.0.0.1:5558`.
    Empty: disabled.
    """
    topic: str = ""
    """ZeroMQ topic of published KV events. `{model}` is replaced by the model name. llm-d requires the form
    `kv@NAME@{model}`, where NAME is arbitrary. A topic that starts with `kv@` also makes event replay follow llm-d's
    conventions.
    """
    subscribe: Annotated[tuple[str, ...], ENGINE_EVENTS] = ()
    """Endpoints on which this node's engines publish KV events. The agent subscribes to these events so that routers
    can count the blocks in GPU memory, and so that the agent's own events include token IDs. If the node serves several
    models, append each engine's model name: `tcp://127.0.0.1:5557=Qwen/Qwen3-8B`.
    """
    subscribe_replay: Annotated[tuple[str, ...], ENDPOINT] = ()
    """Endpoints from which the agent requests a replay of missed KV events, one for each engine in `subscribe` and in
    the same order. If empty, a missed event makes the agent discard everything it knows about that engine's blocks.
    """


class Router(Section, frozen=True):
    """Settings of [`p2pkv router`](router.md), an OpenAI-compatible proxy that sends each request to the engine with
    the lowest predicted TTFT. The router uses the `peer` settings to join the cluster of agents, but listens for peers
    on any free port.
    """

    host: Annotated[str, own_host("an address of this host")] = "127.0.0.1"
    """Address that the router listens on. Any client that can reach it can use the engines."""
    port: Port = 7843
    """Port that the router listens on. 0: any free port."""
    endpoints: Annotated[tuple[str, ...], text("a URL")] = ()
    """Engine URLs, as `http://host:port`, or with up to 64 ports as `http://host:8000-8007`. If an engine does not
    report its agent's node ID, append `=NODE_ID`.
    """
    dns: Annotated[str, ENGINE_NAMES] = ""
    """DNS name and port for discovering engines, such as a Kubernetes headless service. The name is resolved every 5 s,
    and each port of each address is treated as an engine.
    """
    prefill_endpoints: Annotated[tuple[str, ...], text("a URL")] = ()
    """URLs of the engines that [compute prompts for the others](router-disaggregation.md), as in `endpoints`."""
    prefill_dns: Annotated[str, ENGINE_NAMES] = ""
    """DNS name and port for discovering prefillers. An address that `dns` also has counts as a prefiller."""
    handoff: Literal["auto", "nixl", "cell"] = "auto"
    """How a vLLM decoder gets a prefiller's KV blocks: with `NixlConnector`'s handshake, or from the agents' cache.
    `auto` uses the handshake if the metrics of both engines show that connector.
    """
    ranks: bool = True
    """Route to the [data-parallel ranks](router.md#data-parallel-ranks) of a vLLM or SGLang server. If false, the
    server chooses the rank, and a client's `X-data-parallel-rank` header reaches it.
    """
    api_key_file: Annotated[str, PATH] = ""
    """File with the API key of engines started with `--api-key`. The router uses it to list their models; clients must
    still send their own key."""
    tokenizers: Annotated[tuple[str, ...], named_path("model")] = ()
    """Path of each model's `tokenizer.json`, as `model=path` with the model name that clients use. Lets the router
    tokenize completion requests without calling an engine.
    """
    policy: Annotated[str, PATH] = ""
    """Path of an `EndpointPickerConfig` file that defines the routing policy. If empty, the router picks the engine
    with the lowest predicted TTFT.
    """
    ext_proc: Annotated[str, GRPC_ADDRESS] = ""
    """Address on which to serve [Envoy's external processing API](gateways.md#behind-envoy). Empty: disabled."""
    ext_proc_tls: bool = False
    """Serve Envoy's external processing API (`ext_proc`) over TLS with a self-signed certificate. Gateways that use an
    `InferencePool` expect TLS.
    """
    ext_proc_fallbacks: Annotated[int, number(0, 8)] = 0
    """Number of fallback engines to list after the selected engine in the `x-gateway-destination-endpoint` header.
    Envoy's `override_host` policy retries on the fallbacks. Use 0 with an `ORIGINAL_DST` cluster, which fails any
    request that lists more than one address.
    """
    health: Annotated[str, GRPC_ADDRESS] = ""
    """Address on which the router serves a plaintext gRPC health service, for gateways that send health checks to a
    separate port. GKE uses port 9003. If empty, the service is disabled.
    """
    why_header: bool = False
    """Add the headers `x-p2pkv-why` and `x-p2pkv-endpoint` to responses. They let any client
    [test whether a guessed prompt was sent](security.md#the-router), so enable them only for trusted clients.
    """
    allow_paths: Annotated[tuple[str, ...], text("a path")] = ()
    """Additional URL paths that the router forwards to engines, such as `/v1/load_lora_adapter`. Paths that change or
    expose an engine's state are blocked unless listed here. Each request is forwarded to only one engine.
    """
    retention_max_s: Annotated[float, number(0, 86_400, "s", whole=False)] = 0.0
    """Longest time for which a client can [keep its prompt cached](retention.md) with `prompt_cache_retention` or
    `cache_control`. The agents' `retention` settings apply too. 0: these fields are ignored.
    """
    body_max: Annotated[str, size(1 << 10, 1 << 32)] = "64MiB"
    """Maximum size of a request body. Larger requests are rejected. The total size of all pending request bodies is
    limited to 8 times this value.
    """
    requests_max: Annotated[int, number(1, 1_000_000)] = 8_192
    """Maximum number of in-flight requests. Further requests get HTTP 429."""
    queue_size: Annotated[int, number(0, 100_000)] = 0
    """Maximum number of requests that [wait in the router](router.md#overload) while the engines are full. 0: requests
    wait there [only under overload](router.md#the-default), and the queue rejects none.
    """
    priorities: Annotated[tuple[str, ...], named_integer("objective", "priority")] = ()
    """The priority of each value of the header `x-llm-d-inference-objective`, as `objective=priority`. Higher goes
    first, and all other requests have 0. Clients can send this header unless a gateway replaces it.
    """
    tenant_header: Annotated[str, HEADER_NAME] = ""
    """The header that names a request's tenant, such as `x-llm-d-inference-fairness-id` or `authorization`. The queue
    gives tenants equal shares. Empty: all requests belong to one tenant.
    """
    queue_max_s: Annotated[float, number(0, 86_400, "s", whole=False)] = 0.0
    """Maximum queueing time, after which a request gets HTTP 429. With `queue_size`, it limits the wait in the router,
    and 0 means 600 s. Otherwise it limits the predicted wait at the best engine, and 0 means no limit.
    """
    silence_s: Annotated[float, number(1, 86_400, "s", whole=False)] = 3_600.0
    """Maximum time without data from the engine before the router aborts a response. An engine sends no data for a
    non-streaming response until generation is complete.
    """
    leave_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 5.0
    """Time for which the router keeps accepting requests after SIGTERM while it reports not ready. The delay gives load
    balancers time to stop sending traffic.
    """
    finish_s: Annotated[float, number(0, 86_400, "s", whole=False)] = 600.0
    """Maximum time that the router waits at shutdown for in-flight responses, after it stops accepting requests. The
    termination grace period must be at least `leave_s` plus this value.
    """


class Log(Section, frozen=True):
    """Logging to standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    """Minimum severity of logged messages."""
    format: Literal["text", "json"] = "text"
    """Log format. `json` writes one object per line."""


class Config(Section, frozen=True):
    """The complete configuration of an agent or a router."""

    state_dir: Annotated[str, PATH] = ""
    """Directory in which the node's identity and peer state are saved. If empty, defaults to `/var/lib/p2pkv` for root
    and `~/.local/state/p2pkv` for other users, provided that the directory is writable. The special value `:memory:`
    disables saving, so the node gets a new identity at each start.
    """
    engine: Engine = Engine()
    store: Store = Store()
    pool: Pool = Pool()
    retention: Retention = Retention()
    disk: Disk = Disk()
    shared: Shared = Shared()
    peer: Peer = Peer()
    transport: Transport = Transport()
    http: Http = Http()
    events: Events = Events()
    router: Router = Router()
    log: Log = Log()

    @property
    def socket_path(self) -> str:
        """The path of the Unix socket that engines connect to: `engine.socket` if set, and otherwise the
        default path.
        """
        return self.engine.socket or default_socket_path()
