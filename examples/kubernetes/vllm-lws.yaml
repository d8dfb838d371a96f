# Two vLLM replicas of two nodes each (docs/kubernetes.md). Every pod uses the agent of its own node.
# Requires the LeaderWorkerSet controller, which sets the LWS_ variables, and the chart helm/p2pkv with presets/rdma.yaml.
# On RoCE the pods also need an address on the fabric: a secondary network, or hostNetwork.
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  name: vllm
  labels: {app: vllm}
spec:
  replicas: 2
  startupPolicy: LeaderCreated # the leader becomes ready only after its workers have joined
  leaderWorkerTemplate:
    size: 2 # pods per replica, including the leader
    restartPolicy: RecreateGroupOnPodRestart
    leaderTemplate:
      metadata:
        labels: {app: vllm, role: leader}
      spec:
        enableServiceLinks: false # a Service named vllm would set VLLM_PORT, which vLLM reads as a setting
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
            command: [vllm, serve, Qwen/Qwen3-235B-A22B]
            args:
              - --shutdown-timeout=25 # time to finish requests
              - --tensor-parallel-size=8
              - --pipeline-parallel-size=$(LWS_GROUP_SIZE)
              - --nnodes=$(LWS_GROUP_SIZE)
              - --node-rank=$(LWS_WORKER_INDEX)
              - --master-addr=$(LWS_LEADER_ADDRESS)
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
              failureThreshold: 1440 # allows time to download the model
            readinessProbe:
              httpGet: {path: /health, port: http}
            lifecycle:
              preStop: # keeps serving until routers have stopped choosing this pod
                exec: {command: [sleep, "45"]}
            resources:
              limits: {nvidia.com/gpu: "8", rdma/hca_shared_devices_a: "1"}
            securityContext:
              capabilities: {add: [IPC_LOCK]}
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
            emptyDir: {medium: Memory, sizeLimit: 16Gi}
    workerTemplate:
      metadata:
        labels: {app: vllm, role: worker}
      spec:
        enableServiceLinks: false # a Service named vllm would set VLLM_PORT, which vLLM reads as a setting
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
            command: [vllm, serve, Qwen/Qwen3-235B-A22B]
            args:
              - --headless # all other arguments must equal the leader's
              - --shutdown-timeout=25
              - --tensor-parallel-size=8
              - --pipeline-parallel-size=$(LWS_GROUP_SIZE)
              - --nnodes=$(LWS_GROUP_SIZE)
              - --node-rank=$(LWS_WORKER_INDEX)
              - --master-addr=$(LWS_LEADER_ADDRESS)
              - --kv-transfer-config
              - |
                {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
            env:
              - {name: PYTHONPATH, value: /p2pkv}
              - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
            lifecycle:
              preStop: # keeps serving until routers have stopped choosing this pod
                exec: {command: [sleep, "45"]}
            resources:
              limits: {nvidia.com/gpu: "8", rdma/hca_shared_devices_a: "1"}
            securityContext:
              capabilities: {add: [IPC_LOCK]}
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
            emptyDir: {medium: Memory, sizeLimit: 16Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: vllm-leader # the controller creates a Service named vllm, which selects the workers too
spec:
  clusterIP: None # headless: the router needs the address of each replica
  selector: {app: vllm, role: leader} # only leaders serve HTTP
  ports:
    - {name: http, port: 8000, targetPort: http}
