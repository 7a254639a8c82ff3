# "abcde" stands for a hash. Revision labels are left out.
project: AIBrix
example: StormService P/D, vLLM
source:
  repository: vllm-project/aibrix
  commit: e3e10f9e4aebe9aac5e7d992fb87d2648e01628b
  path: samples/disaggregation/vllm/1p1d.yaml
  how: read
selector: storm-service-name=vllm-1p1d
trimmed: hash labels; unrelated env
pods:
- name: vllm-1p1d-roleset-abcde-prefill-abcde-0
  labels:
    model.aibrix.ai/name: qwen3-8B
    model.aibrix.ai/port: '8000'
    model.aibrix.ai/engine: vllm
    storm-service-name: vllm-1p1d
    roleset-name: vllm-1p1d-roleset-abcde
    role-name: prefill
    stormservice.orchestration.aibrix.ai/role-replica-index: '0'
  containers:
  - name: prefill
    image: kvcache-container-image-hb2-cn-beijing.cr.volces.com/aibrix/vllm-openai:v0.10.0-cu128-nixl-v0.4.1-lmcache-0.3.2
    command:
    - sh
    - -c
    args:
    - |
      vllm serve \
      --host "0.0.0.0" \
      --port "8000" \
      --uvicorn-log-level warning \
      --model /models/Qwen3-8B \
      --served-model-name qwen3-8B \
      --kv-transfer-config '{"kv_connector":"NixlConnector","kv_role":"kv_both"}'
    env:
    - name: PYTHONHASHSEED
      value: '1047'
    - name: VLLM_SERVER_DEV_MODE
      value: '1'
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      value: 0.0.0.0
    - name: VLLM_NIXL_SIDE_CHANNEL_PORT
      value: '5558'
    - name: VLLM_WORKER_MULTIPROC_METHOD
      value: spawn
    - name: VLLM_ENABLE_V1_MULTIPROCESSING
      value: '0'
  expected:
    engine: vllm
    role: prefill
    ranks:
    - 0
    streams: {}
    port: 8000
    why: 'kv_both: only the label role-name tells the role'
- name: vllm-1p1d-roleset-abcde-decode-abcde-0
  labels:
    model.aibrix.ai/name: qwen3-8B
    model.aibrix.ai/port: '8000'
    model.aibrix.ai/engine: vllm
    storm-service-name: vllm-1p1d
    roleset-name: vllm-1p1d-roleset-abcde
    role-name: decode
    stormservice.orchestration.aibrix.ai/role-replica-index: '0'
  containers:
  - name: decode
    image: kvcache-container-image-hb2-cn-beijing.cr.volces.com/aibrix/vllm-openai:v0.10.0-cu128-nixl-v0.4.1-lmcache-0.3.2
    command:
    - sh
    - -c
    args:
    - |
      vllm serve \
      --host "0.0.0.0" \
      --port "8000" \
      --uvicorn-log-level warning \
      --model /models/Qwen3-8B \
      --served-model-name qwen3-8B \
      --kv-transfer-config '{"kv_connector":"NixlConnector","kv_role":"kv_both"}'
    env:
    - name: PYTHONHASHSEED
      value: '1047'
    - name: VLLM_SERVER_DEV_MODE
      value: '1'
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      value: 0.0.0.0
    - name: VLLM_NIXL_SIDE_CHANNEL_PORT
      value: '5558'
    - name: VLLM_WORKER_MULTIPROC_METHOD
      value: spawn
    - name: VLLM_ENABLE_V1_MULTIPROCESSING
      value: '0'
  expected:
    engine: vllm
    role: decode
    ranks:
    - 0
    streams: {}
    port: 8000
    why: 'kv_both: only the label role-name tells the role'
- name: disagg-proxy-router
  labels: {}
  containers:
  - name: disagg-proxy
    image: kvcache-container-image-hb2-cn-beijing.cr.volces.com/aibrix/vllm-openai:v0.10.0-cu128-nixl-v0.4.1-lmcache-0.3.2
    command:
    - sh
    - -c
    args:
    - |
      sleep 6000
  expected:
    engine: none
    why: 'router.yaml: sleeps in vLLM''s image until the proxy is started by hand; outside the selector'
