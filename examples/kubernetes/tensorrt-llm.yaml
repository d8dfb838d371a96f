# Two TensorRT-LLM replicas with p2pkv's connector (docs/other-engines.md). Requires the chart helm/p2pkv.
# See vllm.yaml for comments on each part.
# The engine's image must have the msgspec package.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tensorrt-llm
spec:
  replicas: 2
  selector:
    matchLabels: {app: tensorrt-llm}
  template:
    metadata:
      labels: {app: tensorrt-llm}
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
        - name: tensorrt-llm
          image: tensorrt-llm:1.2.0 # replace with NVIDIA's release image
          command: [trtllm-serve, Qwen/Qwen3-8B, --host=0.0.0.0, --extra_llm_api_options=/config/config.yaml]
          env:
            - {name: PYTHONPATH, value: /p2pkv}
            - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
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
      volumes:
        - {name: agent, hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}}
        - {name: package, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 4Gi}}
        - {name: config, configMap: {name: tensorrt-llm}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: tensorrt-llm
data:
  config.yaml: |
    kv_connector_config:
      connector_module: p2pkv.connectors.trtllm
      connector_scheduler_class: P2PKVScheduler
      connector_worker_class: P2PKVWorker
    kv_cache_config:
      enable_partial_reuse: false
---
apiVersion: v1
kind: Service
metadata:
  name: tensorrt-llm
spec:
  clusterIP: None # headless: the router needs the address of each pod
  selector: {app: tensorrt-llm}
  ports:
    - {name: http, port: 8000}
