# Prefill-decode deployment: the Service selects only the proxy, so engines are discovered by the labels of their pods.
# Decode engines publish no events, as expected.
config:
  discovery:
    pod_selector: openfuyao.com/engine in (vllm,sglang),openfuyao.com/pdRole in (prefill,decode)
    replay_port: zmq-replay
networkPolicy:
  enginePorts:
    - {from: 5557, to: 5572}      # 16 data-parallel ranks
    - {from: 6557, to: 6572}
    - {from: 8000, to: 8000}      # the engines' API
    - {from: 8998, to: 8998}      # Mooncake's bootstrap server
