# A program that was written for PrisKV (docs/other-engines.md). Requires the chart helm/p2pkv.
# See vllm.yaml for comments on each part.
# The engine's image must have the msgspec package.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: priskv
spec:
  replicas: 2
  selector:
    matchLabels: {app: priskv}
  template:
    metadata:
      labels: {app: priskv}
    spec:
      enableServiceLinks: false
      securityContext:
        supplementalGroups: [7841]
      initContainers:
        - name: p2pkv
          image: p2pkv:1.5.0
          command: [cp, -r, /opt/p2pkv/engine/., /p2pkv]
          volumeMounts:
            - {name: package, mountPath: /p2pkv}
      containers:
        - name: priskv
          image: my-program:1 # replace with your image, which uses `import p2pkv.connectors.priskv as priskv`
          env:
            - {name: PYTHONPATH, value: /p2pkv}
            - {name: P2PKV_SOCKET, value: /run/p2pkv/agent.sock}
          volumeMounts:
            - {name: agent, mountPath: /run/p2pkv, readOnly: true}
            - {name: package, mountPath: /p2pkv, readOnly: true}
      volumes:
        - {name: agent, hostPath: {path: /run/p2pkv, type: DirectoryOrCreate}}
        - {name: package, emptyDir: {}}
