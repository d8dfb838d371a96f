# Default values for the p2pkv chart. Every field is listed. Unknown fields and invalid values are rejected.
# presets/ has values for common clusters: helm install ... -f helm/p2pkv/presets/vllm.yaml

image:
  # The repository to which you pushed the image built from images/Dockerfile.
  repository: p2pkv
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the image by digest ("sha256:..."). Overrides the tag.
  digest: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent
# Secrets for a private registry: [{name: my-registry}].
imagePullSecrets: []

# Override the object names, which are derived from the chart and release names.
nameOverride: ""
fullnameOverride: ""

# Agent settings (docs/configuration.md). Omitted settings keep their defaults. The chart sets the paths,
# the DNS name for peer discovery, and the keys.
config:
  engine:
    # "0660" admits pods with the group engines.group. "0666" admits every pod that mounts the socket's directory.
    socket_mode: "0660"
  store:
    # Memory for KV blocks on each node. Keeper and agent together request this value, plus 1/256 of it for page tables,
    # plus memoryOverhead. The agent's limit adds config.peer.index_budget (default: 4GiB), and another 1/256 for block metadata.
    # A change empties the memory tier.
    capacity: 32GiB
    # Allocate the arena at startup, because writes to resident pages are several times faster. A keeper always does.
    prefault: 100%
  peer:
    # Use "::" on IPv6 clusters.
    host: 0.0.0.0
    port: 7841
  http:
    # Must be reachable from outside the pod, for kubelet probes and Prometheus.
    host: 0.0.0.0
    port: 7840

# Access to the node's cache. An engine pod must mount `directory` from the host and have `group` in its
# supplementalGroups (or run as root). It needs neither hostIPC nor the agent's user.
engines:
  directory: /run/p2pkv
  group: 7841

# Host directory that holds the node's identity and the keeper's socket. Do not mount it in engine pods.
# It must differ from engines.directory.
stateDirectory: /var/lib/p2pkv

# Volume for the disk tier, if config.disk.path is set (docs/tiers.md). If empty, those paths are mounted from the host,
# preferably on NVMe. Otherwise, a Kubernetes volume source that is private to each node, such as {ephemeral: {...}}.
diskVolume: {}

# Volume that all nodes mount at config.shared.url, if that is a directory (docs/tiers.md). A Kubernetes volume source, such as
# {persistentVolumeClaim: {claimName: kv}} or {nfs: {server: 10.0.0.5, path: /kv}}. It must be writable by `user`.
# For a bucket or Redis, put credentials in extraEnv and allow the traffic in networkPolicy.egress instead.
sharedVolume: {}

# UID and GID of agents, keepers and routers. A change empties the memory tier.
user: 7841
# SELinux options of the agent and keeper pods. If SELinux is enforcing, as on OpenShift, agents need {type: spc_t} to write to
# the node's directories.
seLinuxOptions: {}
# Run an init container (root, with only CAP_CHOWN) that makes `user` the owner of the host directories. Each must be dedicated
# to p2pkv and have p2pkv in its path, such as /data/p2pkv. If false, create them on every node yourself, owned by `user`.
prepareDirectories: true

# Memory that agent and keeper need in addition to the blocks and the index budget: block metadata, connections and the Python runtime.
# With vLLM and SGLang's linker, NVIDIA's driver also takes 1/128 of config.store.capacity for each GPU, and no pod is charged for it.
# auto: 2GiB, and the driver's memory for eight GPUs. A size must include the driver's memory.
memoryOverhead: 2GiB
# Resources of the agent container. The chart adds memory to both requests and limits.
resources:
  requests:
    cpu: "2"
  limits: {}

# A second DaemonSet that owns the arena, so that the cache survives restarts, upgrades and crashes of the agent.
keeper:
  # true or false. auto means true.
  enabled: auto
  # A complete image reference. If empty, keepers start with the agents' image, and keep it until an upgrade
  # changes their pod template or image.repository.
  # Set this if you render manifests without cluster access (Argo CD, helm template), or each new image replaces the keepers.
  image: ""
  # The chart adds memory and huge pages. A keeper uses CPU only to allocate the arena.
  resources:
    requests:
      cpu: "0"
    limits: {}
  podAnnotations: {}
  podLabels: {}

# Allow the agent to lock memory, as RDMA and config.store.lock_memory require. Kubernetes cannot raise that limit for non-root
# users, so the agent then runs as root with CAP_IPC_LOCK as its only capability. Leave this false if the container
# runtime has LimitMEMLOCK=infinity. The keeper runs as the agent's user, so a change empties the memory tier.
memlock: false

rdma:
  # Resource name of an RDMA device plugin, such as rdma/hca_shared_devices_a or nvidia.com/rdma.
  resource: ""
  # How many units of that resource to request.
  count: 1
  # For dynamic resource allocation: the name of a ResourceClaimTemplate in this namespace.
  claimTemplate: ""

# Use the host's network. Overlay networks cost much of a fast link's throughput, and RDMA devices often work only on the host
# network. Ports 7840 and 7841 are then open on the node, and NetworkPolicies do not protect them.
hostNetwork: false

keys:
  # An existing Secret with the cell's key file under "keys" (docs/security.md). If empty, the chart generates one on first install.
  secret: ""
# Tokens that authorize administrative commands, such as `p2pkv evict`, and prompt lookups from other pods (docs/security.md).
# The chart's routers need none, because they have the key. Generated like the key,
# unless `secret` names an existing Secret with the token file under "tokens".
tokens:
  secret: ""

# Mutual TLS between agents. It is slower; use it on untrusted networks.
tls:
  # A Secret with tls.crt, tls.key and ca.crt. With tls.http, the certificate must be valid for
  # RELEASE-peers.NAMESPACE.svc (such as p2pkv-peers.llm.svc), the name that Prometheus verifies.
  secret: ""
  # Alternatively, a cert-manager issuer for the certificate: {name: my-issuer, kind: ClusterIssuer}.
  issuer: {}
  # Serve HTTPS with the same certificate. Clients other than the kubelet and Prometheus then need a client certificate.
  http: false

# Run only on nodes with a standard GPU label (NVIDIA, AMD, GKE, AKS, EKS, Karpenter). If false, only nodeSelector applies.
gpuNodesOnly: true
# Affinity of the agent pods. Overrides gpuNodesOnly. Keepers run on the agents' nodes.
affinity: {}
nodeSelector: {}
tolerations:
  - {key: nvidia.com/gpu, operator: Exists}
  - {key: amd.com/gpu, operator: Exists}
# An existing PriorityClass for agents and keepers. If empty, the chart creates one that is scheduled before other workloads,
# but never preempts a pod. A class that preempts can evict engines from a node without enough room.
priorityClassName: ""
# Set this to false if you may not create cluster-scoped objects.
createPriorityClass: true

# How many agents are updated at the same time.
maxUnavailable: 1
# How long a stopping agent may hand blocks to peers, if no keeper has its memory. 0 disables the handover.
# A larger config.peer.hand_over_s takes precedence.
drainSeconds: 30
# How long an agent may take to start before the kubelet restarts it. 0: 7 s per GiB of config.store.capacity, and at least
# 1800 s. That covers allocating and locking the arena and registering it with eight RDMA ports.
startupSeconds: 0

serviceAccount:
  # Annotations, for example a cloud role for bucket access: {eks.amazonaws.com/role-arn: ...}.
  annotations: {}
podAnnotations: {}
podLabels: {}
# Additional environment variables, volumes and mounts for the agent container, for example for http.tokenizers.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# An OpenAI-compatible proxy that sends each request to the engine with the lowest expected TTFT (docs/router.md).
router:
  # The number of router pods, or the minimum with autoscaling. 0 disables the router.
  replicas: 0
  autoscaling:
    # The HorizontalPodAutoscaler's maximum. 0 disables autoscaling.
    maxReplicas: 0
    # Target CPU utilization, in percent of resources.requests.cpu.
    cpuPercent: 60
  # The Deployment's rollingUpdate.
  rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}
  # A PodDisruptionBudget. Disable it if you have your own: a pod that two budgets select cannot be evicted.
  disruptionBudget:
    enabled: true
    maxUnavailable: 1
  # The Service of the OpenAI API. The router checks no API keys, so restrict who can reach a load balancer.
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    port: 80
    annotations: {}
    # Passed to the Service. 0 or empty selects the Kubernetes default.
    nodePort: 0
    externalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerSourceRanges: []
  # The engines' headless Service and port, such as vllm.llm.svc:8000, or a list of them. If each data-parallel rank has
  # its own port, name all: vllm.llm.svc:8000-8007. Other router settings, such as queue_size, go in config.router.
  engines: ""
  # The headless Service and ports of the engines that only prefill (docs/router-disaggregation.md). Empty: there are none.
  prefillers: ""
  apiKey:
    # The Secret, and the entry in it, that holds the engines' API key, if they require one.
    secret: ""
    key: api-key
  # A complete EndpointPickerConfig (docs/router-policy.md). If empty, the router picks the engine with the lowest expected TTFT,
  # and holds requests under overload (docs/router.md).
  policy: {}
  # Scheduling of the router pods. They need no GPU.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # A constraint without a labelSelector selects the routers of the same revision.
  topologySpreadConstraints:
    - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  priorityClassName: ""
  # An existing service account; empty: the namespace's default. Routers do not use the Kubernetes API.
  serviceAccountName: ""
  # Additions to the router pods, for example for tokenizers or custom plugins.
  podAnnotations: {}
  podLabels: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  pool:
    # Labels of the engine pods, which must be in this namespace. Creates an InferencePool with the router as its endpoint
    # picker (docs/gateways.md). The Gateway API inference extension must be installed.
    selector: {}
    # istio, gke, agentgateway or envoy-ai-gateway: adds the objects that this gateway needs. Empty: only the pool.
    gateway: ""
    # What the gateway does when no router responds. FailOpen: it picks an engine itself. FailClose: it rejects requests.
    failureMode: FailOpen
  resources:
    requests: {cpu: "1", memory: 1Gi}

networkPolicy:
  # Restrict agent traffic to other agents, routers, DNS and the rules below. Deny all keeper traffic.
  enabled: true
  # Additional clients of the HTTP port (metrics, and lookups with a token), as NetworkPolicyPeers.
  httpFrom:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  # Allowed subscribers to KV events (docs/kv-events.md), as NetworkPolicyPeers.
  eventsFrom: []
  # Allowed clients of the routers, such as gateways, as NetworkPolicyPeers. If empty, routers get no NetworkPolicy.
  routerFrom: []
  # Additional NetworkPolicyEgressRules for agents, and for routers that have a NetworkPolicy.
  egress: []

# Objects for the Prometheus operator and Grafana's dashboard sidecar.
metrics:
  serviceMonitor:
    enabled: false
    interval: 30s
    # Labels that your Prometheus selects, such as {release: kube-prometheus-stack}.
    labels: {}
  rules:
    enabled: false
    labels: {}
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}
