# A pod with vLLM's image, with the label that the guide selects, and without labels or ports for kvindex.
kind: Pod
metadata:
  name: engine
  labels: {app: vllm}
spec:
  containers:
    - name: vllm
      args: [Qwen/Qwen3-8B, --served-model-name, Qwen3-8B, --kv-events-config, '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:6590"}']
status: {podIP: 127.0.0.7}
