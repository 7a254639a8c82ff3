# The files were read one by one, so they and the image tags are of different commits.
# Base Deployment (role label, port 8000): 04e0b6991f3736571ec1d48efeffde0976146653.
# Labels: the kustomization at 7782151e2b3b4f0b1c11f114822f11c6a20fa155.
project: llm-d
example: precise prefix cache routing, vLLM
source:
  repository: llm-d/llm-d
  commit: 34272a6415a3535960d205ff22d7dbac7e8c3e36
  path: guides/precise-prefix-cache-routing/modelserver/gpu/vllm/base/patch-vllm.yaml
  how: read
selector: llm-d.ai/guide=precise-prefix-cache-routing
trimmed: hash labels; unrelated env
pods:
- name: decode-0
  labels:
    llm-d.ai/role: decode
    llm-d.ai/guide: precise-prefix-cache-routing
    llm-d.ai/model: Qwen3-32B
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
  containers:
  - name: modelserver
    image: docker.io/vllm/vllm-openai:v0.31.0
    command:
    - vllm
    - serve
    args:
    - Qwen/Qwen3-32B
    - --disable-access-log-for-endpoints=/health,/metrics,/v1/models
    - --tensor-parallel-size=2
    - --block-size=64
    - --gpu-memory-utilization=0.95
    - --kv-events-config
    - '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"$(KV_EVENTS_ENDPOINT)","topic":"kv@$(POD_IP):$(POD_PORT)@Qwen/Qwen3-32B"}'
    - --shutdown-timeout=30
    env:
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: POD_PORT
      value: '8000'
    - name: KV_EVENTS_ENDPOINT
      value: tcp://*:5556
    ports:
    - containerPort: 5556
      name: kv-events
    - containerPort: 8000
      name: modelserver
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams:
      0: 5556
    port: 8000
    why: labelled decode, but there is no prefill pod and no KV connector
