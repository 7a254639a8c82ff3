# An index and an endpoint picker, with an InferencePool and a route from an existing gateway.
picker:
  enabled: true
  inferencePool:
    name: llama
    selector: {app: vllm-llama}
    targetPorts: [8000]
  gateways:
    - name: inference-gateway
