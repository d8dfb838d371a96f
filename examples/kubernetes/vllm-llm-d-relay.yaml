# A variant of vllm-llm-d.yaml in which the agent publishes the events, which works with either connector (docs/kv-events.md).
# Requires the chart helm/p2pkv with presets/llm-d.yaml. vLLM publishes its KV events to the agent, and two relays expose the
# agent's events on this pod's address, where llm-d looks for them.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
  labels: {app: vllm}
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1} # a surge pod would need a spare node
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm}
    spec:
      enableServiceLinks: false # a Service named vllm would set VLLM_PORT, which vLLM reads as a setting
      affinity:
        podAntiAffinity: # the agent's events describe a node, so each node must have only one of these pods
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: vllm}
      securityContext:
        supplementalGroups: [7841] # the chart's engines.group, which grants access to the agent's socket
      terminationGracePeriodSeconds: 75 # includes the preStop hook
      initContainers:
        - name: p2pkv # copies in the p2pkv package, so that the stock vLLM image can be used
          image: p2pkv:1.5.0
          command: [cp, -r, /opt/p2pkv/engine/., /p2pkv]
          volumeMounts:
            - {name: package, mountPath: /p2pkv}
      containers:
        - name: vllm
          image: vllm/vllm-openai:v0.36.0
          # The umask and the group let the agent connect to vLLM's sockets.
          command: [sh, -c, 'umask 007 && exec "$@"', sh, vllm, serve, Qwen/Qwen3-8B]
          securityContext: {runAsUser: 0, runAsGroup: 7841}
          args:
            - --shutdown-timeout=25 # time to finish requests, and to save the blocks that only the GPU holds
            - --kv-transfer-config
            - |
              {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
            - --kv-events-config
            - |
              {"enable_kv_cache_events": true, "publisher": "zmq",
                "endpoint": "ipc:///kv-events/events", "replay_endpoint": "ipc:///kv-events/events-replay"}
          env:
            - {name: PYTHONPATH, value: /p2pkv}
            - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
          ports:
            - {name: http, containerPort: 8000}
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            failureThreshold: 360 # allows time to download the model
          readinessProbe:
            httpGet: {path: /health, port: http}
          lifecycle:
            preStop: # keeps serving until routers have stopped choosing this pod
              exec: {command: [sleep, "45"]}
          resources:
            limits: {nvidia.com/gpu: "1"}
          volumeMounts:
            - {name: agent, mountPath: /run/p2pkv, readOnly: true}
            - {name: package, mountPath: /p2pkv, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
            - {name: kv-events, mountPath: /kv-events}
        - name: kv-events
          image: p2pkv:1.5.0
          command: [socat, "TCP-LISTEN:5557,fork,reuseaddr,keepalive,max-children=32", "UNIX-CONNECT:/run/p2pkv/events"]
          ports:
            - {name: kv-events, containerPort: 5557}
          securityContext: {runAsUser: 65534, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
          volumeMounts:
            - {name: agent, mountPath: /run/p2pkv, readOnly: true}
        - name: kv-replay
          image: p2pkv:1.5.0
          command: [socat, "TCP-LISTEN:5558,fork,reuseaddr,keepalive,max-children=32", "UNIX-CONNECT:/run/p2pkv/events-replay"]
          ports:
            - {name: kv-replay, containerPort: 5558}
          securityContext: {runAsUser: 65534, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
          volumeMounts:
            - {name: agent, mountPath: /run/p2pkv, readOnly: true}
      volumes:
        - name: kv-events # writable, unlike the agent's directory above it
          hostPath: {path: /run/p2pkv/vllm, type: DirectoryOrCreate}
        - name: agent # mount the directory, because a restarted agent creates a new socket
          hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}
        - name: package
          emptyDir: {}
        - name: shm # for communication between vLLM's processes
          emptyDir: {medium: Memory, sizeLimit: 4Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: vllm
spec:
  clusterIP: None # headless: the router needs the address of each pod
  selector: {app: vllm}
  ports:
    - {name: http, port: 8000, targetPort: http}
---
# KV events contain the tokens of prompts.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: vllm
spec:
  podSelector:
    matchLabels: {app: vllm}
  ingress:
    - ports: [{port: 8000}]
    - from:
        - podSelector: {} # this namespace; narrow it to the labels of your endpoint picker
      ports: [{port: 5557}, {port: 5558}]
