# Written after llm-d's guides: a decode pod, whose requests pass a sidecar.
kind: Pod
metadata:
  name: engine
  labels: {llm-d.ai/role: decode, llm-d.ai/model: qwen}
spec:
  initContainers:
    - {name: routing-proxy, restartPolicy: Always, ports: [{name: sidecar, containerPort: 8000}]}
  containers:
    - name: modelserver
      command: [vllm, serve]
      args: [Qwen3-8B, --port=8200, --kv-events-config, '{"enable_kv_cache_events":true,"endpoint":"$(EVENTS)","replay_endpoint":"tcp://*:5559"}']
      env: [{name: EVENTS, value: "tcp://*:5556"}]
      ports: [{name: kv-events, containerPort: 5556}, {name: modelserver, containerPort: 8200}]
status: {podIP: 127.0.0.7}
