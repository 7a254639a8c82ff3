# vLLM production-stack 0.1.10 or later. Enable KV events in its values, for each servingEngineSpec.modelSpec:
#
#   vllmConfig:
#     enablePrefixCaching: true
#     extraArgs:
#       - --kv-events-config
#       - '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:6590"}'
# With raySpec, the pods lack this label: select them by servingEngineSpec.labels.
# The stack's router needs the token of the Secret kvindex-client-token: see docs/router/other-stacks.md.
config:
  discovery:
    pod_selector: app.kubernetes.io/component=serving-engine
