# The files were read one by one, so they and the image tags are of different commits.
# Base Deployment (role label, port 8000): 04e0b6991f3736571ec1d48efeffde0976146653.
# Labels and image: the kustomization at bb6cec093b6e85cb6659ae0011748492ff747fec.
project: llm-d
example: optimized baseline
source:
  repository: llm-d/llm-d
  commit: 9084370babb5a242af42b67fa018d22220015ed2
  path: guides/optimized-baseline/modelserver/gpu/vllm/base/patch-vllm.yaml
  how: read
selector: llm-d.ai/guide=optimized-baseline
trimmed: hash labels; unrelated env
pods:
- name: decode-0
  labels:
    llm-d.ai/role: decode
    llm-d.ai/guide: optimized-baseline
    llm-d.ai/model: Qwen3-32B
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
  containers:
  - name: modelserver
    image: vllm/vllm-openai:v0.19.1
    command:
    - vllm
    - serve
    args:
    - Qwen/Qwen3-32B
    - --disable-access-log-for-endpoints=/health,/metrics,/v1/models
    - --tensor-parallel-size=2
    - --gpu-memory-utilization=0.95
    ports:
    - containerPort: 8000
      name: modelserver
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 8000
    why: labelled decode, but there is no prefill pod and no KV connector
