# "abcde" stands for a hash. Revision labels are left out.
project: AIBrix
example: StormService P/D, SGLang on two nodes each
source:
  repository: vllm-project/aibrix
  commit: e3e10f9e4aebe9aac5e7d992fb87d2648e01628b
  path: samples/disaggregation/sglang/tp-1p1d.yaml
  how: read
selector: storm-service-name=tp-1p1d
trimmed: hash labels; unrelated env
pods:
- name: tp-1p1d-roleset-abcde-prefill-abcde-0-0
  labels:
    model.aibrix.ai/name: qwen3-8B
    model.aibrix.ai/port: '30000'
    model.aibrix.ai/engine: sglang
    storm-service-name: tp-1p1d
    roleset-name: tp-1p1d-roleset-abcde
    role-name: prefill
    stormservice.orchestration.aibrix.ai/role-replica-index: '0'
    stormservice.orchestration.aibrix.ai/podset-name: tp-1p1d-roleset-abcde-prefill-abcde-0
    stormservice.orchestration.aibrix.ai/pod-group-index: '0'
  containers:
  - name: prefill
    image: aibrix/sglang:v0.4.9.post3-cu126-nixl-v0.4.1
    command:
    - sh
    - -c
    args:
    - |
      python3 -m sglang.launch_server \
        --model-path /models/Qwen3-8B \
        --served-model-name qwen3-8B \
        --host 0.0.0.0 \
        --port 30000 \
        --disaggregation-mode prefill \
        --disaggregation-transfer-backend=nixl \
        --trust-remote-code \
        --dist-init-addr "${PODSET_NAME}-0.${STORM_SERVICE_NAME}.default.svc.cluster.local:5000" \
        --nnodes 2 \
        --node-rank $POD_GROUP_INDEX \
        --tp-size 2 \
        --mem-fraction-static 0.8 \
        --log-level debug
    env:
    - name: PODSET_NAME
      value: tp-1p1d-roleset-abcde-prefill-abcde-0
    - name: POD_GROUP_INDEX
      value: '0'
    - name: STORM_SERVICE_NAME
      value: tp-1p1d
  expected:
    engine: sglang
    role: prefill
    ranks:
    - 0
    streams: {}
    port: 30000
- name: tp-1p1d-roleset-abcde-prefill-abcde-0-1
  labels:
    model.aibrix.ai/name: qwen3-8B
    model.aibrix.ai/port: '30000'
    model.aibrix.ai/engine: sglang
    storm-service-name: tp-1p1d
    roleset-name: tp-1p1d-roleset-abcde
    role-name: prefill
    stormservice.orchestration.aibrix.ai/role-replica-index: '0'
    stormservice.orchestration.aibrix.ai/podset-name: tp-1p1d-roleset-abcde-prefill-abcde-0
    stormservice.orchestration.aibrix.ai/pod-group-index: '1'
  containers:
  - name: prefill
    image: aibrix/sglang:v0.4.9.post3-cu126-nixl-v0.4.1
    command:
    - sh
    - -c
    args:
    - |
      python3 -m sglang.launch_server \
        --model-path /models/Qwen3-8B \
        --served-model-name qwen3-8B \
        --host 0.0.0.0 \
        --port 30000 \
        --disaggregation-mode prefill \
        --disaggregation-transfer-backend=nixl \
        --trust-remote-code \
        --dist-init-addr "${PODSET_NAME}-0.${STORM_SERVICE_NAME}.default.svc.cluster.local:5000" \
        --nnodes 2 \
        --node-rank $POD_GROUP_INDEX \
        --tp-size 2 \
        --mem-fraction-static 0.8 \
        --log-level debug
    env:
    - name: PODSET_NAME
      value: tp-1p1d-roleset-abcde-prefill-abcde-0
    - name: POD_GROUP_INDEX
      value: '1'
    - name: STORM_SERVICE_NAME
      value: tp-1p1d
  expected:
    engine: sglang
    role: prefill
    ranks: []
    streams: {}
    why: a tensor shard of the pod with group index 0
- name: tp-1p1d-roleset-abcde-decode-abcde-0-0
  labels:
    model.aibrix.ai/name: qwen3-8B
    model.aibrix.ai/port: '30000'
    model.aibrix.ai/engine: sglang
    storm-service-name: tp-1p1d
    roleset-name: tp-1p1d-roleset-abcde
    role-name: decode
    stormservice.orchestration.aibrix.ai/role-replica-index: '0'
    stormservice.orchestration.aibrix.ai/podset-name: tp-1p1d-roleset-abcde-decode-abcde-0
    stormservice.orchestration.aibrix.ai/pod-group-index: '0'
  containers:
  - name: decode
    image: aibrix/sglang:v0.4.9.post3-cu126-nixl-v0.4.1
    command:
    - sh
    - -c
    args:
    - |
      python3 -m sglang.launch_server \
        --model-path /models/Qwen3-8B \
        --served-model-name qwen3-8B \
        --host 0.0.0.0 \
        --port 30000 \
        --disaggregation-mode decode \
        --disaggregation-transfer-backend=nixl \
        --trust-remote-code \
        --dist-init-addr "${PODSET_NAME}-0.${STORM_SERVICE_NAME}.default.svc.cluster.local:5000" \
        --nnodes 2 \
        --node-rank $POD_GROUP_INDEX \
        --tp-size 2 \
        --mem-fraction-static 0.8 \
        --log-level debug
    env:
    - name: PODSET_NAME
      value: tp-1p1d-roleset-abcde-decode-abcde-0
    - name: POD_GROUP_INDEX
      value: '0'
    - name: STORM_SERVICE_NAME
      value: tp-1p1d
  expected:
    engine: sglang
    role: decode
    ranks:
    - 0
    streams: {}
    port: 30000
- name: tp-1p1d-roleset-abcde-decode-abcde-0-1
  labels:
    model.aibrix.ai/name: qwen3-8B
    model.aibrix.ai/port: '30000'
    model.aibrix.ai/engine: sglang
    storm-service-name: tp-1p1d
    roleset-name: tp-1p1d-roleset-abcde
    role-name: decode
    stormservice.orchestration.aibrix.ai/role-replica-index: '0'
    stormservice.orchestration.aibrix.ai/podset-name: tp-1p1d-roleset-abcde-decode-abcde-0
    stormservice.orchestration.aibrix.ai/pod-group-index: '1'
  containers:
  - name: decode
    image: aibrix/sglang:v0.4.9.post3-cu126-nixl-v0.4.1
    command:
    - sh
    - -c
    args:
    - |
      python3 -m sglang.launch_server \
        --model-path /models/Qwen3-8B \
        --served-model-name qwen3-8B \
        --host 0.0.0.0 \
        --port 30000 \
        --disaggregation-mode decode \
        --disaggregation-transfer-backend=nixl \
        --trust-remote-code \
        --dist-init-addr "${PODSET_NAME}-0.${STORM_SERVICE_NAME}.default.svc.cluster.local:5000" \
        --nnodes 2 \
        --node-rank $POD_GROUP_INDEX \
        --tp-size 2 \
        --mem-fraction-static 0.8 \
        --log-level debug
    env:
    - name: PODSET_NAME
      value: tp-1p1d-roleset-abcde-decode-abcde-0
    - name: POD_GROUP_INDEX
      value: '1'
    - name: STORM_SERVICE_NAME
      value: tp-1p1d
  expected:
    engine: sglang
    role: decode
    ranks: []
    streams: {}
    why: a tensor shard of the pod with group index 0
- name: tp-1p1d-roleset-abcde-routing-abcde-0
  labels:
    storm-service-name: tp-1p1d
    roleset-name: tp-1p1d-roleset-abcde
    role-name: routing
    stormservice.orchestration.aibrix.ai/role-replica-index: '0'
  containers:
  - name: mini-lb
    image: aibrix/sglang-router:v0.1.6
    command:
    - sh
    - -c
    args:
    - |
      python3 -m sglang_router.launch_router \
        --pd-disaggregation \
        --policy random \
        --service-discovery \
        --service-discovery-port 30000 \
        --prefill-selector storm-service-name=$STORM_SERVICE_NAME role-name=prefill stormservice.orchestration.aibrix.ai/pod-group-index=0 \
        --decode-selector storm-service-name=$STORM_SERVICE_NAME role-name=decode stormservice.orchestration.aibrix.ai/pod-group-index=0 \
        --service-discovery-namespace default
    env:
    - name: STORM_SERVICE_NAME
      value: tp-1p1d
  expected:
    engine: none
    why: the router
