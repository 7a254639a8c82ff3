# The files were read one by one, so they and the image tags are of different commits.
# Base Deployment (role label, port 8000): 04e0b6991f3736571ec1d48efeffde0976146653.
# Labels: the kustomization at 6f60cb83b07992ffec06dff6fa0b0de682bbad39. Render pod: render/standalone/deployment.yaml at 45c18d8b549fd1bef45cb35a7acafc00f74d8e66.
project: llm-d
example: precise prefix cache routing, SGLang with a render pool
source:
  repository: llm-d/llm-d
  commit: 15ea4c63a8d4d9044a071cbbdb097215f91a9856
  path: guides/precise-prefix-cache-routing/modelserver/gpu/sglang/base/patch-sglang.yaml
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
    llm-d.ai/engine-type: sglang
  containers:
  - name: modelserver
    image: docker.io/lmsysorg/sglang:v0.5.16
    command:
    - python3
    - -m
    - sglang.launch_server
    args:
    - --model-path=Qwen/Qwen3-32B
    - --host=0.0.0.0
    - --port=8000
    - --tensor-parallel-size=2
    - --mem-fraction-static=0.9
    - --page-size=64
    - --enable-metrics
    - --kv-events-config
    - '{"publisher":"zmq","endpoint":"$(KV_EVENTS_ENDPOINT)","replay_endpoint":"$(KV_EVENTS_REPLAY_ENDPOINT)","topic":"kv@$(POD_IP):$(POD_PORT)@Qwen/Qwen3-32B"}'
    env:
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: POD_PORT
      value: '8000'
    - name: KV_EVENTS_ENDPOINT
      value: tcp://*:5556
    - name: KV_EVENTS_REPLAY_ENDPOINT
      value: tcp://*:5559
    ports:
    - containerPort: 5556
      name: kv-events
    - containerPort: 5559
      name: kv-replay
    - containerPort: 8000
      name: modelserver
  expected:
    engine: sglang
    role: aggregate
    ranks:
    - 0
    streams:
      0: 5556
    port: 8000
    why: labelled decode, but it has no --disaggregation-mode
- name: render-0
  labels:
    app.kubernetes.io/component: vllm-render
    app.kubernetes.io/part-of: precise-prefix-cache-routing
  containers:
  - name: vllm-render
    image: docker.io/vllm/vllm-openai-cpu:v0.34.0
    command:
    - vllm
    - launch
    - render
    args:
    - Qwen/Qwen3-32B
    - --port=8000
    ports:
    - containerPort: 8000
      name: render-http
  expected:
    engine: none
    why: only tokenizes; outside the selector
