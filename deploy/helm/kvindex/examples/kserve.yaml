# KServe's LLMInferenceService, 0.18 or later. Enable KV events in spec.template.containers, for the container "main":
#
#   env:
#     - name: VLLM_ADDITIONAL_ARGS
#       value: >-
#         --kv-events-config
#         '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:6590"}'
#
# KServe's samples let the engines connect to its endpoint picker instead. With the endpoint above, that picker gets
# events only if it connects to the engines.
config:
  discovery:
    pod_selector: app.kubernetes.io/part-of=llminferenceservice
    labels: role=llm-d.ai/role
