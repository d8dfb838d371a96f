"""The settings, section by section: name, what it takes, default; under each, what it does and what it trades.

docs/configuration.md is made of this file (``scripts/write_configuration.py``; a test holds them together).
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from p2pkv.config.values import (
    ENDPOINT,
    ENGINE_EVENTS,
    PATH,
    PATH_OR_URL,
    address,
    mode,
    named_path,
    number,
    own_host,
    pair,
    policy,
    size,
    text,
)
from p2pkv.paths import default_socket_path

Port = Annotated[int, number(0, 65_535)]


class Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of the sections: keyword-only, frozen, closed."""


class Engine(Section, frozen=True):
    """The Unix socket that engines on this host connect to."""

    socket: Annotated[str, PATH] = ""
    """Where it lies. Empty: `$XDG_RUNTIME_DIR/p2pkv/agent.sock`; without that variable `/run/p2pkv/agent.sock` where
    the agent may write there, else `p2pkv-UID/agent.sock` in `$TMPDIR` or `/tmp`. Engines look in all of them."""
    socket_mode: Annotated[str, mode("0600", "0660", "0666")] = "0600"
    """Who may connect: the agent's user; also `socket_group`; everybody on the host. Whoever connects can read and
    write the cache, and so learn about prompts and change what models say."""
    socket_group: str = ""
    """Group of the socket, by name or number, for engines that run as another user. Empty: the agent's own group."""
    tenants: Annotated[tuple[str, ...], pair("user", "tenant")] = ()
    """Whose caches engines may open and fill, by the user that they run as (name or number); `default`: those of no
    tenant. Empty: all may use all. [What it protects from](security.md#engines-and-tenants)."""
    directory: bool = True
    """Engines find what is in the arena by themselves, in shared memory, and copy it out without asking."""
    connections_max: Annotated[int, number(1, 65_536)] = 256
    """Engines (and their helpers) at once; more are refused."""
    in_flight_max: Annotated[int, number(1, 65_536)] = 256
    """Unanswered requests per connection; more are answered "busy"."""
    regions_max: Annotated[int, number(1, 1_024)] = 64
    """Mapped regions per connection."""


class Store(Section, frozen=True):
    """The host-memory tier."""

    capacity: Annotated[str, size(percent_of="the memory available at start")] = "25%"
    """Size of the arena, the one piece of memory that holds all blocks. More hits against less memory for the rest of
    the host."""
    extent: Annotated[str, size(4_096, 1 << 40, word="auto")] = "auto"
    """Unit in which memory moves between layouts. auto: 2 MiB to 64 MiB, by the capacity."""
    huge_pages: Literal["auto", "huge", "thp", "none"] = "auto"
    """Fewer TLB misses and page faults. `huge` needs reserved pages, `thp` transparent ones; `auto` takes what there
    is."""
    prefault: Annotated[str, size(percent_of="the arena", word="auto")] = "auto"
    """Memory that the arena takes from the start, in the background. The rest comes with the first blocks, which are
    written several times slower then. `auto`: all of it, as long as a quarter of the host's or the container's memory
    stays available to others; `100%`: all of it in any case."""
    lock_memory: bool = False
    """Lock the arena in memory, all of it at start. Needs a memory-lock limit (`ulimit -l`) of that size. RDMA pins it
    anyway."""
    eviction: Annotated[str, policy("ours", "lru", "s3-fifo", "none")] = "ours"
    """What goes when the arena is full ([policies](eviction.md)): `ours` what is least likely to be used again, `lru`
    what was used least recently, `none` nothing: new blocks are then refused."""
    quotas: Annotated[tuple[str, ...], pair("tenant", "size")] = ()
    """How much each tenant may fill, as `tenant=20%` or `tenant=50GiB`; `default`: who belongs to none. A tenant that
    has more loses what it used least recently. What all quotas leave is the others' for certain."""
    lease_ttl_ms: Annotated[int, number(100, 600_000, "ms")] = 10_000
    """Longest hold on a block that a peer or engine gets. Longer survives slower readers, shorter frees memory
    sooner."""
    leases_max: Annotated[int, number(16, 10_000_000)] = 65_536
    """Holds at once; more are refused."""
    copy_threads: Annotated[int, number(0, 64)] = 0
    """Threads that move bytes between engines and the arena. More fill more memory channels, and take more
    processors. 0: a quarter of the host's processors, two at least and 16 at most."""


class Disk(Section, frozen=True):
    """The disk tier: what leaves memory and is worth keeping, also over a restart ([tiers](tiers.md))."""

    path: Annotated[tuple[str, ...], PATH] = ()
    """A directory of its own on a local disk, best an NVMe, or one on each of several. Empty: there is no disk tier."""
    capacity: Annotated[str, size(4 << 20, 1 << 60)] = "100GiB"
    """Of all that is in each directory. It is taken at the start."""
    write: Literal["reused", "all", "through"] = "reused"
    """What is written when it has to leave memory. `reused`: blocks that were used since they came, or that had to go
    before and came again; what is asked for once does not wear the disk. `all`: everything. `through`:
    everything, as soon as an engine has stored it, so that it outlives a crash."""
    quotas: Annotated[tuple[str, ...], pair("tenant", "size")] = ()
    """As `store.quotas`, of the disk."""
    write_max_per_day: Annotated[str, size(1, 1 << 60, word="")] = ""
    """Bytes that may be written in a day, for disks that wear out. Empty: no limit."""
    threads: Annotated[int, number(1, 256)] = 16
    """Reads at once, for each directory."""
    stop_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 5.0
    """An agent that stops writes what is in memory for so long, the hottest blocks first."""


class Shared(Section, frozen=True):
    """Storage that all nodes reach: the last tier, and the one that needs no node alive ([tiers](tiers.md))."""

    url: Annotated[str, PATH_OR_URL] = ""
    """A directory that all nodes mount, or `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix`,
    `redis://host:6379/0`. Clouds' keys and endpoints come from the environment, as for their own tools. Empty: none."""
    capacity: Annotated[str, size(1 << 20, 1 << 62, word="")] = "1TiB"
    """Of all that is in it: what was not used for longest is deleted. Empty: no limit."""
    keep_hours: Annotated[int, number(0, 1_000_000)] = 0
    """What was not used for so long is deleted. 0: nothing is for its age."""
    write: Literal["reused", "all", "through", "none"] = "reused"
    """What this node writes to it: see `disk.write`. `none`: it only reads."""
    threads: Annotated[int, number(1, 256)] = 16
    """Reads at once."""
    stop_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 5.0
    """An agent that stops writes what is in memory for so long, the hottest blocks first."""


class Peer(Section, frozen=True):
    """The port for other agents (TCP and UDP), and how they are found."""

    host: Annotated[str, own_host("an address of this host")] = "127.0.0.1"
    """Address to listen on. Anything but loopback needs `keys`, or `insecure`."""
    port: Port = 7841
    """For TCP and UDP. 0 = any free port."""
    advertise: Annotated[str, address(or_host=True)] = ""
    """What peers dial. Empty: `host:port` as bound; for a host of `0.0.0.0` or `::` the agent finds its address out."""
    cell: Annotated[str, text("a name")] = "default"
    """Only agents of one cell talk to each other."""
    seeds: Annotated[tuple[str, ...], address()] = ()
    """Some members of the cell; any one alive is enough."""
    dns: Annotated[str, address(or_srv=True)] = ""
    """A headless service, or SRV records: every address behind the name is a seed. Looked up again every 10 s while no
    peer is known, then every 5 minutes."""
    zeroconf: bool = False
    """Find seeds on the local network by multicast DNS."""
    keys: Annotated[str, PATH] = ""
    """The cell's key file ([keys](keys.md)); read again when it changes. Empty: no key."""
    tls_certificate: Annotated[str, PATH] = ""
    """PEM file. With `tls_key` and `tls_authority`: mutual TLS between agents, which is slower. All three are read
    again when they change."""
    tls_key: Annotated[str, PATH] = ""
    """PEM file: the certificate's private key."""
    tls_authority: Annotated[str, PATH] = ""
    """PEM file: whose certificates are good."""
    rack: str = ""
    """Label: peers of the same rack are expected to be near, those of another one behind its uplink."""
    insecure: bool = False
    """Allow a `host` beyond loopback without a key: whoever reaches the port can join."""
    heartbeat_ms: Annotated[int, number(10, 60_000, "ms")] = 200
    """Between two signs of life of an idle node. Shorter notices lost news sooner, and costs every peer more."""
    flush_ms: Annotated[int, number(1, 10_000, "ms")] = 100
    """What changed here is told in batches of so long. Longer costs less, and peers know later."""
    frames_per_s: Annotated[int, number(10, 1_000_000)] = 5_000
    """About so many datagrams are sent at most: heartbeat and flush stretch with the cell (200 ms at 1,000 nodes), and
    silence with the heartbeat."""
    hold_ms: Annotated[int, number(0, 10_000, "ms")] = 200
    """Changes of one block within this time are told as one."""
    silence_ms: Annotated[int, number(30, 600_000, "ms")] = 3_000
    """Nothing heard for this long, and for 15 heartbeats: the peer's blocks are hidden. At least 3 heartbeats. Shorter
    notices deaths sooner, and takes more slow nodes for dead."""
    purge_s: Annotated[float, number(1, 86_400, "s", whole=False)] = 60.0
    """Hidden for this long: the peer's blocks are forgotten."""
    hand_over_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 0.0
    """An agent that is told to stop gives peers so long to take over the hot blocks that nobody else has, as
    `p2pkv drain` does. Whoever stops it has to wait for so long and some 10 s more. 0: it stops at once."""
    members_max: Annotated[int, number(1, 4_096)] = 1_024
    """Agents in the cell; more are not let in."""
    handshake_ms: Annotated[int, number(10, 60_000, "ms")] = 2_000
    """A connection that has not introduced itself by then is closed."""
    connections_max: Annotated[int, number(8, 1_000_000)] = 8_192
    """Accepted connections of peers."""
    send_queue: Annotated[str, size(4_096, 1 << 40)] = "64MiB"
    """A peer that reads slower than this much behind is disconnected."""


class Transport(Section, frozen=True):
    """How block bytes travel between nodes."""

    kind: Literal["auto", "tcp", "nixl"] = "auto"
    """auto: NIXL where both ends can use RDMA, else TCP."""
    deadline_ms: Annotated[int, number(1, 600_000, "ms")] = 2_000
    """Of an engine's get or load that names none."""
    in_flight: Annotated[str, size(percent_of="the arena")] = "50%"
    """What pulls may have on their way at once; more wait their turn."""
    serve_max: Annotated[str, size(1, 1 << 50, percent_of="the link", word="")] = ""
    """Bytes a second that peers may read from here; beyond it they are told "busy". Empty: no limit."""
    stall_ms: Annotated[int, number(1, 600_000, "ms")] = 500
    """A peer of which nothing comes for this long is asked for no more until it is heard again. What it was asked for
    is waited for, as long as the deadline allows, computing would take longer, and it answers within
    `peer.silence_ms`."""
    streams: Annotated[int, number(0, 64)] = 0
    """TCP connections used for one large pull. More fill fat links, fewer spare sockets. 0: four, and up to 16 on
    hosts with many processors."""
    stream_bytes: Annotated[str, size(4_096, 1 << 40)] = "8MiB"
    """A pull uses one more TCP connection for each so many bytes."""
    idle_connections: Annotated[int, number(1, 1_024)] = 8
    """Connections kept open for each peer. More of them are kept while bursts of pulls use them."""
    allow_bbr: bool = False
    """Blocks are sent with the host's congestion control, but with CUBIC or Reno in place of BBR, which stalls on
    bursts. Allow it for long links that lose packets."""
    nixl_devices: Annotated[str, text("as UCX_NET_DEVICES")] = ""
    """Network devices for NIXL, such as `mlx5_0:1`. Empty: [the rails](hbm.md#rdma); `lo` on loopback."""
    nixl_tls: Annotated[str, text("as UCX_TLS")] = ""
    """Transports for NIXL, in the agent and in engines' workers. Workers with pages on a GPU add `cuda_copy`. Empty:
    UCX chooses."""
    quarantine: Annotated[str, size(percent_of="the arena")] = "25%"
    """Memory that given-up NIXL reads may hold; beyond it the NIXL process is replaced."""
    quarantine_s: Annotated[float, number(0.1, 86_400, "s", whole=False)] = 30.0
    """A given-up NIXL read older than this: likewise."""


class Http(Section, frozen=True):
    """The HTTP endpoint: health, metrics, lookups."""

    enabled: bool = True
    """Whether there is one."""
    host: Annotated[str, own_host("an address of this host, 0.0.0.0 for all")] = "127.0.0.1"
    """Address to listen on. Answers name nodes and blocks: beyond loopback only where those who reach it may know."""
    port: Port = 7840
    """0 = any free port."""
    tokenizers: Annotated[tuple[str, ...], named_path("model")] = ()
    """Each model's `tokenizer.json`, for questions about text. Needs `pip install 'p2pkv[tokenizers]'`."""
    adapters: Annotated[tuple[str, ...], named_path(here=False)] = ()
    """Paths of LoRA adapters as engines were given them (vLLM's `--lora-modules`), for routers that send names only."""
    tokens: Annotated[str, PATH] = ""
    """File of tokens for [drain, evict, recording and support bundles](security.md#tokens). Read again when it
    changes. Empty: nothing over HTTP changes anything."""
    tls_certificate: Annotated[str, PATH] = ""
    """PEM file. With `tls_key`: HTTPS instead of HTTP. Both, and the authority, are read again when they change."""
    tls_key: Annotated[str, PATH] = ""
    """PEM file: the certificate's private key."""
    tls_authority: Annotated[str, PATH] = ""
    """PEM file: whose certificates clients have to show, but for `/healthz`, `/readyz` and `/metrics`. Empty: none."""


class Events(Section, frozen=True):
    """vLLM's [KV events](kv-events.md), for routers that listen to them. Needs `pip install 'p2pkv[events]'`."""

    publish: Annotated[str, ENDPOINT] = ""
    """Where this node tells what its tiers hold, such as `tcp://127.0.0.1:5557`; `tcp://*:5557` for other hosts, too:
    whoever reaches it learns the hashes of prompts. Empty: nowhere."""
    replay: Annotated[str, ENDPOINT] = ""
    """Where consumers ask again for messages that they missed, such as `tcp://127.0.0.1:5558`. Empty: nowhere."""
    topic: str = ""
    """The topic of all messages; `{model}` stands for the model's name. llm-d wants `kv@10.0.0.5:8000@{model}`, with
    the address of the engine that requests go to."""
    subscribe: Annotated[tuple[str, ...], ENGINE_EVENTS] = ()
    """Where this node's engines tell what they have in HBM. Routers count it then, and get tokens with `publish`. With
    several models on a node write each one's behind its address: `tcp://127.0.0.1:5557=Qwen/Qwen3-8B`."""
    subscribe_replay: Annotated[tuple[str, ...], ENDPOINT] = ()
    """Where these engines send messages again, in the same order. Empty: nowhere, and a message that is missed costs
    all that was known of its engine."""


class Router(Section, frozen=True):
    """`p2pkv router`: an OpenAI-compatible proxy that sends each request where its first token comes soonest
    ([router](router.md)). It joins the cell by the settings of `peer`, on any free port."""

    host: Annotated[str, own_host("an address of this host")] = "127.0.0.1"
    """Address to listen on. Whoever reaches it can use the engines."""
    port: Port = 7843
    """0 = any free port."""
    endpoints: Annotated[tuple[str, ...], text("a URL")] = ()
    """The engines, as `http://host:port`. One that does not say at which agent it is takes its node's id behind `=`."""
    dns: Annotated[str, address(or_host=True)] = ""
    """A name, as of a headless service, and a port: every address behind it is an engine. Looked up every 5 s."""
    api_key_file: Annotated[str, PATH] = ""
    """Has the key of engines that were started with `--api-key`. The router lists their models with it; clients still
    bring their own."""
    tokenizers: Annotated[tuple[str, ...], named_path("model")] = ()
    """As `http.tokenizers`, by the names that clients use: completions are tokenized without asking an engine."""
    policy: Annotated[str, PATH] = ""
    """An `EndpointPickerConfig`. Empty: the engine with the soonest first token."""
    ext_proc: Annotated[str, text("host:port")] = ""
    """Address to answer Envoy on, as its external processor ([Envoy](router.md#behind-envoy)). Empty: nowhere."""
    ext_proc_tls: bool = False
    """There with TLS, by a certificate of its own that nobody can verify: gateways with an `InferencePool` want it."""
    body_max: Annotated[str, size(1 << 10, 1 << 32)] = "64MiB"
    """Larger requests are refused. All that wait for an answer take eight times as much at most."""
    requests_max: Annotated[int, number(1, 1_000_000)] = 8_192
    """Requests under way; more get a 429."""
    queue_max_s: Annotated[float, number(0, 86_400, "s", whole=False)] = 0.0
    """A request that would wait longer at every engine gets a 429. 0: it waits."""
    silence_s: Annotated[float, number(1, 86_400, "s", whole=False)] = 3_600.0
    """The proxy gives up an answer of which nothing comes for so long. One that is not streamed is silent until its
    end."""
    leave_s: Annotated[float, number(0, 3_600, "s", whole=False)] = 5.0
    """A router that gets SIGTERM says for so long that it is not ready, and still takes requests: others need time to
    learn of it."""
    finish_s: Annotated[float, number(0, 86_400, "s", whole=False)] = 600.0
    """Then it takes no more, and running answers may take so long. Whoever stops it has to wait for both."""


class Log(Section, frozen=True):
    """What the agent writes to standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    """The least that is written."""
    format: Literal["text", "json"] = "text"
    """json: one object a line."""


class Config(Section, frozen=True):
    """All sections."""

    state_dir: Annotated[str, PATH] = ""
    """The node's identity, and what it remembers of peers. Empty: `/var/lib/p2pkv` for root, else
    `~/.local/state/p2pkv`, if that can be written. `:memory:`: none, the node is a new one at each start."""
    engine: Engine = Engine()
    store: Store = Store()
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
        """The Unix socket's path, with the default filled in."""
        return self.engine.socket or default_socket_path()
