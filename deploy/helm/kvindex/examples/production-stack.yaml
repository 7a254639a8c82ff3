# vLLM production-stack 0.1.10 or later. Enable KV events in its values, for each servingEngineSpec.modelSpec:
#
#   vllmConfig:
#     enablePrefixCaching: true
#     extraArgs:
#       - --kv-events-config
#       - '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:6590"}'
# With raySpec, the pods lack this label: select them by servingEngineSpec.labels.
config:
  discovery:
    pod_selector: app.kubernetes.io/component=serving-engine
