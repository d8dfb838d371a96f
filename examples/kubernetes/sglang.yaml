# Two SGLang replicas with p2pkv as their linker (docs/sglang.md). Requires the chart helm/p2pkv.
# See vllm.yaml for comments on each part.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sglang
spec:
  replicas: 2
  selector:
    matchLabels: {app: sglang}
  template:
    metadata:
      labels: {app: sglang}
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
        - name: sglang
          image: lmsysorg/sglang:v0.5.23
          command: [python3, -m, sglang.launch_server, --model-path=Qwen/Qwen3-8B, --host=0.0.0.0, --port=8000]
          args:
            - --enable-metrics # the router reads the engine's load from its metrics
            - --page-size=64
            - --enable-unified-cache-external-linker
            - --unified-cache-external-linker-backend=dynamic
            - --unified-cache-external-linker-config
            - '{"linker": "P2PKVLinker", "linker_module_path": "p2pkv.connectors.sglang"}'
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
      volumes:
        - {name: agent, hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}}
        - {name: package, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 4Gi}}
---
apiVersion: v1
kind: Service
metadata:
  name: sglang
spec:
  clusterIP: None # headless: the router needs the address of each pod
  selector: {app: sglang}
  ports:
    - {name: http, port: 8000}
