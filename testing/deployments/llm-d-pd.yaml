# The files were read one by one, so they and the image tags are of different commits.
# Controller labels and env: kubernetes-sigs/lws 060ab4da17eea1f0865fcbd3236bb1075e2cea32. "abcde" stands for a hash.
project: llm-d
example: P/D disaggregation
source:
  repository: llm-d/llm-d
  commit: 160975eb1360e36dfb6957691173bac3bee18124
  path: guides/pd-disaggregation/modelserver/gpu/vllm-ds/base/disaggregatedset.yaml
  how: read
selector: llm-d.ai/guide=pd-disaggregation
trimmed: hash labels; unrelated env
pods:
- name: pd-disagg-0-abcde-prefill-0
  labels:
    llm-d.ai/role: prefill
    llm-d.ai/guide: pd-disaggregation
    llm-d.ai/model: gpt-oss-120b
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
    llm-d.ai/inference-serving: 'true'
    llm-d.ai/engine-type: vllm
    app: pd-disagg-0-prefill
    disaggregatedset.x-k8s.io/name: pd-disagg
    disaggregatedset.x-k8s.io/role: prefill
    disaggregatedset.x-k8s.io/slice: '0'
    leaderworkerset.sigs.k8s.io/name: pd-disagg-0-abcde-prefill
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: pd-disagg-0-abcde-prefill-0
    apps.kubernetes.io/pod-index: '0'
  containers:
  - name: modelserver
    image: docker.io/vllm/vllm-openai:v0.31.0
    command:
    - vllm
    - serve
    args:
    - openai/gpt-oss-120b
    - --disable-access-log-for-endpoints=/health,/metrics,/v1/models
    - --tensor-parallel-size=1
    - --block-size=128
    - --kv-transfer-config
    - '{"kv_connector":"NixlConnector", "kv_role":"kv_both"}'
    - --no-disable-hybrid-kv-cache-manager
    env:
    - name: LWS_LEADER_ADDRESS
      value: pd-disagg-0-abcde-prefill-0.pd-disagg-0-abcde-prefill.default
    - name: LWS_GROUP_SIZE
      value: '1'
    - name: LWS_WORKER_INDEX
      value: '0'
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: VLLM_HTTP_TIMEOUT_KEEP_ALIVE
      value: '120'
    ports:
    - containerPort: 8000
      name: modelserver
    - containerPort: 5600
      name: nixl
    volumeMounts:
    - name: shm
      mountPath: /dev/shm
    - name: torch-compile-cache
      mountPath: /.cache
    - name: vllm-config
      mountPath: /.config
    - name: triton-cache
      mountPath: /.triton
  volumes:
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 20Gi
  - name: torch-compile-cache
    emptyDir: {}
  - name: vllm-config
    emptyDir: {}
  - name: triton-cache
    emptyDir: {}
  expected:
    engine: vllm
    role: prefill
    ranks:
    - 0
    streams: {}
    port: 8000
- name: pd-disagg-0-abcde-decode-0
  labels:
    llm-d.ai/role: decode
    llm-d.ai/guide: pd-disaggregation
    llm-d.ai/model: gpt-oss-120b
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
    llm-d.ai/inference-serving: 'true'
    llm-d.ai/engine-type: vllm
    app: pd-disagg-0-decode
    disaggregatedset.x-k8s.io/name: pd-disagg
    disaggregatedset.x-k8s.io/role: decode
    disaggregatedset.x-k8s.io/slice: '0'
    leaderworkerset.sigs.k8s.io/name: pd-disagg-0-abcde-decode
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: pd-disagg-0-abcde-decode-0
    apps.kubernetes.io/pod-index: '0'
  initContainers:
  - name: routing-proxy
    image: ghcr.io/llm-d/llm-d-router-disagg-sidecar:v0.8.1
    restartPolicy: Always
    args:
    - --port=8000
    - --vllm-port=8200
    - --kv-connector=nixlv2
    - --zap-log-level=1
    - --secure-proxy=false
    env:
    - name: LWS_LEADER_ADDRESS
      value: pd-disagg-0-abcde-decode-0.pd-disagg-0-abcde-decode.default
    - name: LWS_GROUP_SIZE
      value: '1'
    - name: LWS_WORKER_INDEX
      value: '0'
    ports:
    - containerPort: 8000
      name: sidecar
  containers:
  - name: modelserver
    image: docker.io/vllm/vllm-openai:v0.31.0
    command:
    - vllm
    - serve
    args:
    - openai/gpt-oss-120b
    - --disable-access-log-for-endpoints=/health,/metrics,/v1/models
    - --tensor-parallel-size=4
    - --block-size=128
    - --kv-transfer-config
    - '{"kv_connector":"NixlConnector", "kv_role":"kv_both"}'
    - --no-disable-hybrid-kv-cache-manager
    - --port=8200
    env:
    - name: LWS_LEADER_ADDRESS
      value: pd-disagg-0-abcde-decode-0.pd-disagg-0-abcde-decode.default
    - name: LWS_GROUP_SIZE
      value: '1'
    - name: LWS_WORKER_INDEX
      value: '0'
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    ports:
    - containerPort: 8200
      name: modelserver
    - containerPort: 5600
      name: nixl
    volumeMounts:
    - name: shm
      mountPath: /dev/shm
    - name: torch-compile-cache
      mountPath: /.cache
    - name: vllm-config
      mountPath: /.config
    - name: triton-cache
      mountPath: /.triton
  volumes:
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 20Gi
  - name: torch-compile-cache
    emptyDir: {}
  - name: vllm-config
    emptyDir: {}
  - name: triton-cache
    emptyDir: {}
  expected:
    engine: vllm
    role: decode
    ranks:
    - 0
    streams: {}
    port: 8000
    why: the sidecar listens at 8000, vLLM at 8200
