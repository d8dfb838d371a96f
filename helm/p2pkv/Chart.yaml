apiVersion: v2
name: p2pkv
description: A KV cache shared by all LLM replicas in a cluster, with one agent on each GPU node
type: application
version: 1.5.0
appVersion: "1.5.0"
kubeVersion: ">=1.29.0-0"
keywords: [kv-cache, llm, vllm, inference]
