apiVersion: v2
name: p2pkv
description: One KV cache for all LLM replicas of a cluster - an agent on each GPU node
type: application
version: 1.0.0
appVersion: "1.0.0"
kubeVersion: ">=1.29.0-0"
keywords: [kv-cache, llm, vllm, inference]
