# Two vLLM replicas that share one KV cache through the agents of their nodes (helm/p2pkv).
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
  labels: {app: vllm}
spec:
  replicas: 2
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm}
    spec:
      enableServiceLinks: false # a Service named vllm would set VLLM_PORT, which vLLM reads as a setting
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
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
          command: [vllm, serve, Qwen/Qwen3-8B]
          args:
            - --shutdown-timeout=25 # time to finish requests, and to save the blocks that only the GPU holds
            - --kv-transfer-config
            - |
              {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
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
      volumes:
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
