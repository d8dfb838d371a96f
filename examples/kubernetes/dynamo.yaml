# Two vLLM workers under NVIDIA Dynamo (docs/dynamo.md). Requires Dynamo's operator and the chart helm/p2pkv.
# See vllm.yaml for comments on each part.
apiVersion: nvidia.com/v1beta1
kind: DynamoGraphDeployment
metadata:
  name: chat
spec:
  components:
    - name: frontend
      type: frontend
      replicas: 1
      podTemplate:
        spec:
          containers:
            - name: main
              image: registry.example.com/ai-dynamo/vllm-runtime:1.6.1
              command: [python3, -m, dynamo.frontend]
              args: [--router-mode=kv, --migration-limit=2]
    - name: worker
      type: worker
      replicas: 2
      podTemplate:
        spec:
          securityContext:
            fsGroup: 1000 # the operator's default, which any securityContext replaces
            supplementalGroups: [7841]
          initContainers:
            - name: p2pkv
              image: p2pkv:1.5.0
              command: [cp, -r, /opt/p2pkv/engine/., /p2pkv]
              volumeMounts:
                - {name: package, mountPath: /p2pkv}
          containers:
            - name: main
              image: registry.example.com/ai-dynamo/vllm-runtime:1.6.1
              command: [python3, -m, dynamo.vllm]
              args:
                - --model=Qwen/Qwen3-8B
                - --shutdown-timeout=20 # time to save the blocks that only the GPU holds, after Dynamo's own 5 s
                - --kv-transfer-config
                - '{"kv_connector":"P2PKVConnector","kv_role":"kv_both"}'
                - --kv-events-config # for Dynamo's KV router
                - '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557"}'
              env:
                - {name: PYTHONPATH, value: /p2pkv}
                - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
              resources:
                limits: {nvidia.com/gpu: "1"}
              volumeMounts:
                - {name: agent, mountPath: /run/p2pkv, readOnly: true}
                - {name: package, mountPath: /p2pkv, readOnly: true}
          volumes:
            - {name: agent, hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}}
            - {name: package, emptyDir: {}}
