# Two vLLM replicas with p2pkv as LMCache's remote storage (docs/other-engines.md). Requires the chart helm/p2pkv.
# See vllm.yaml for comments on each part.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: lmcache
spec:
  replicas: 2
  selector:
    matchLabels: {app: lmcache}
  template:
    metadata:
      labels: {app: lmcache}
    spec:
      enableServiceLinks: false
      securityContext:
        supplementalGroups: [7841]
      terminationGracePeriodSeconds: 75 # includes the preStop hook
      initContainers:
        - name: p2pkv
          image: p2pkv:1.5.0
          command: [cp, -r, /opt/p2pkv/engine/., /p2pkv]
          volumeMounts:
            - {name: package, mountPath: /p2pkv}
      containers:
        - name: lmcache
          image: lmcache/vllm-openai:v0.5.7
          command: [vllm, serve, Qwen/Qwen3-8B]
          args:
            - --shutdown-timeout=25 # time to finish requests
            - --kv-transfer-config
            - |
              {"kv_connector": "LMCacheConnectorV1Dynamic", "kv_role": "kv_both",
                "kv_connector_module_path": "lmcache.integration.vllm.lmcache_connector_v1"}
          env:
            - {name: PYTHONPATH, value: /p2pkv}
            - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
            - {name: LMCACHE_CONFIG_FILE, value: /config/config.yaml}
            - {name: PYTHONHASHSEED, value: "0"}
            - {name: PROMETHEUS_MULTIPROC_DIR, value: /metrics} # lets the router find the engine's agent in /metrics
          readinessProbe:
            httpGet: {path: /health, port: 8000}
            timeoutSeconds: 10
          lifecycle:
            preStop:
              exec: {command: [sleep, "45"]}
          resources:
            limits: {nvidia.com/gpu: "1"}
          volumeMounts:
            - {name: agent, mountPath: /run/p2pkv, readOnly: true}
            - {name: package, mountPath: /p2pkv, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
            - {name: config, mountPath: /config}
            - {name: metrics, mountPath: /metrics}
      volumes:
        - {name: agent, hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}}
        - {name: package, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 4Gi}}
        - {name: metrics, emptyDir: {}}
        - {name: config, configMap: {name: lmcache}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: lmcache
data:
  config.yaml: |
    remote_storage_plugins: [p2pkv]
    pre_caching_hash_algorithm: sha256_cbor
    extra_config:
      remote_storage_plugin.p2pkv.module_path: p2pkv.connectors.lmcache.remote
      remote_storage_plugin.p2pkv.class_name: P2PKVAdapter
---
apiVersion: v1
kind: Service
metadata:
  name: lmcache
spec:
  clusterIP: None # headless: the router needs the address of each pod
  selector: {app: lmcache}
  ports:
    - {name: http, port: 8000}
