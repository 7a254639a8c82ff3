project: AIBrix
example: a model with KV events
source:
  repository: vllm-project/aibrix
  commit: e3e10f9e4aebe9aac5e7d992fb87d2648e01628b
  path: samples/semantic-router/models/qwen3-8b.yaml
  how: read
selector: model.aibrix.ai/name=qwen3-8b
trimmed: hash labels; unrelated env
pods:
- name: qwen3-8b-0
  labels:
    model.aibrix.ai/name: qwen3-8b
    model.aibrix.ai/port: '8000'
    model.aibrix.ai/kv-events-enabled: 'true'
  containers:
  - name: vllm-openai
    image: aibrix-public-release-cn-beijing.cr.volces.com/vllm/vllm-openai:0.11.0
    command:
    - vllm
    - serve
    - /models/Qwen3-8B/
    - --port
    - '8000'
    - --uvicorn-log-level
    - warning
    - --trust-remote-code
    - --served-model-name
    - qwen3-8b
    - --disable-fastapi-docs
    - --kv-events-config
    - '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:5559"}'
    ports:
    - containerPort: 8000
      name: serve
    - containerPort: 5557
      name: kv-events
    - containerPort: 5559
      name: kv-replay
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams:
      0: 5557
    port: 8000
