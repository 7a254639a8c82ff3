project: AIBrix
example: quickstart
source:
  repository: vllm-project/aibrix
  commit: e3e10f9e4aebe9aac5e7d992fb87d2648e01628b
  path: samples/quickstart/model.yaml
  how: read
selector: model.aibrix.ai/name=deepseek-r1-distill-llama-8b
trimmed: hash labels; unrelated env
pods:
- name: model-0
  labels:
    model.aibrix.ai/name: deepseek-r1-distill-llama-8b
    model.aibrix.ai/port: '8000'
  containers:
  - name: vllm-openai
    image: vllm/vllm-openai:v0.11.0
    command:
    - vllm
    - serve
    - --host
    - 0.0.0.0
    - --port
    - '8000'
    - --uvicorn-log-level
    - warning
    - --model
    - deepseek-ai/DeepSeek-R1-Distill-Llama-8B
    - --served-model-name
    - deepseek-r1-distill-llama-8b
    - --max-model-len
    - '12288'
    ports:
    - containerPort: 8000
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 8000
