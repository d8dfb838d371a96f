# KV events for llm-d's endpoint picker (docs/kv-events.md), with the engine pods of examples/kubernetes/vllm-llm-d-relay.yaml.
# Use it on top of another preset: -f presets/vllm.yaml -f presets/llm-d.yaml
config:
  events:
    publish: ipc:///run/p2pkv/events
    replay: ipc:///run/p2pkv/events-replay
    # The last part must be the model name that clients use. Set it explicitly if vLLM loads the model from a directory or has
    # a --served-model-name.
    topic: kv@p2pkv@{model}
    subscribe: [ipc:///run/p2pkv/vllm/events]
    subscribe_replay: [ipc:///run/p2pkv/vllm/events-replay]
