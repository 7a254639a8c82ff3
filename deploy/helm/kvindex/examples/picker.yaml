# An index and an endpoint picker, with an InferencePool and a route from an existing gateway.
# For an InferencePool that exists already, leave out `selector` and `gateways`, and set config.discovery.pod_selector.
picker:
  enabled: true
  inferencePool:
    name: llama
    selector: {app: vllm-llama}
    targetPorts: [8000]
  gateways:
    - name: inference-gateway
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# These requests and the picker's fit a trial on one node with two cores. For production, remove both.
resources:
  requests: {cpu: 100m, memory: 256Mi}
