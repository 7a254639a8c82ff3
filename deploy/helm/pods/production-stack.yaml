# Written after production-stack's helm/templates/deployment-vllm-multi.yaml.
kind: Pod
metadata:
  name: engine
  labels: {model: qwen3, app.kubernetes.io/component: serving-engine}
spec:
  containers:
    - name: vllm
      command: [vllm, serve, Qwen3-8B, --host, 0.0.0.0, --port, "8000", --kv-events-config, '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:6590"}']
      ports: [{name: container-port, containerPort: 8000}, {name: zmq-port, containerPort: 55555}]
status: {podIP: 127.0.0.7}
