apiVersion: v2
name: kvindex
description: A replicated index of the KV caches of LLM engines, with a cache-aware router and an endpoint picker
type: application
version: 0.1.0
appVersion: "0.1.0"
# First version with EndpointSlice conditions of pods, the preStop sleep action and dual stack.
kubeVersion: ">=1.33.0-0"
keywords: [llm, inference, kv-cache, router]
