# Two vLLM replicas with p2pkv as AIBrix's L2 cache (docs/other-engines.md). Requires the chart helm/p2pkv.
# See vllm.yaml for comments on each part.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: aibrix
spec:
  replicas: 2
  selector:
    matchLabels: {app: aibrix}
  template:
    metadata:
      labels: {app: aibrix}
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
        - name: aibrix
          image: vllm-aibrix-kvcache:0.8.0 # replace with your image of vLLM 0.14 to 0.25 with aibrix-kvcache
          command: [vllm, serve, Qwen/Qwen3-8B]
          args:
            - --kv-transfer-config
            - |
              {"kv_connector": "AIBrixOffloadingConnector", "kv_role": "kv_both", "kv_connector_module_path":
                "aibrix_kvcache.integration.vllm.kv_connector.aibrix_offloading_connector_type1"}
          env:
            - {name: PYTHONPATH, value: /p2pkv}
            - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
            - {name: AIBRIX_KV_CACHE_OL_L2_CACHE_BACKEND, value: P2PKV}
            - {name: AIBRIX_KV_CACHE_OL_L1_CACHE_ENABLED, value: "0"}
            - {name: VLLM_USE_V2_MODEL_RUNNER, value: "0"} # AIBrix patches only the V1 runner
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
      volumes:
        - {name: agent, hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}}
        - {name: package, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 4Gi}}
---
apiVersion: v1
kind: Service
metadata:
  name: aibrix
spec:
  clusterIP: None # headless: the router needs the address of each pod
  selector: {app: aibrix}
  ports:
    - {name: http, port: 8000}
