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
      enableServiceLinks: false # VLLM_PORT of a Service called vllm would be taken for a setting
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: vllm}
      securityContext:
        supplementalGroups: [7841] # the chart's engines.group: may connect to the agent
      initContainers:
        - name: p2pkv # vLLM's own image, and beside it the p2pkv package of the agents' version
          image: p2pkv:1.0.0
          command: [cp, -r, /opt/p2pkv/engine/., /p2pkv]
          volumeMounts:
            - {name: package, mountPath: /p2pkv}
      containers:
        - name: vllm
          image: vllm/vllm-openai:v0.35.0
          command: [vllm, serve, Qwen/Qwen3-8B]
          args:
            - --enable-prompt-tokens-details
            - --kv-transfer-config
            - |
              {"kv_connector": "P2PKVOffloadingConnector", "kv_role": "kv_both",
                "kv_connector_module_path": "p2pkv.connectors.vllm"}
          env:
            - {name: PYTHONPATH, value: /p2pkv}
            - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
          ports:
            - {name: http, containerPort: 8000}
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            failureThreshold: 360 # the model is downloaded first
          readinessProbe:
            httpGet: {path: /health, port: http}
          resources:
            limits: {nvidia.com/gpu: "1"}
          volumeMounts:
            - {name: agent, mountPath: /run/p2pkv, readOnly: true}
            - {name: package, mountPath: /p2pkv, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: agent # the directory, not the socket: a restarted agent makes a new one
          hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}
        - name: package
          emptyDir: {}
        - name: shm # the offloading pool (8 GiB for this model), and vLLM's own messages
          emptyDir: {medium: Memory, sizeLimit: 12Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: vllm
spec:
  selector: {app: vllm}
  ports:
    - {name: http, port: 8000, targetPort: http}
