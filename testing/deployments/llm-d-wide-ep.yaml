# The files were read one by one, so they and the image tags are of different commits.
# Controller labels and env: kubernetes-sigs/lws 060ab4da17eea1f0865fcbd3236bb1075e2cea32. "abcde" stands for a hash.
# The sidecar's image is the release one; the guide's nightly component was not read.
project: llm-d
example: wide expert parallelism, one port for each rank
source:
  repository: llm-d/llm-d
  commit: 8dea06253093d9a323699a700f1c973ce88d65d5
  path: guides/wide-ep-lws/modelserver/gpu/vllm-deepseek-r1-0528/base/disaggregatedset.yaml
  how: read
selector: llm-d.ai/guide=wide-ep-lws
trimmed: script comments; hash labels; unrelated env
pods:
- name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill-0
  labels:
    llm-d.ai/role: prefill
    llm-d.ai/guide: wide-ep-lws
    llm-d.ai/model: DeepSeek-R1-0528
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
    llm-d.ai/inference-serving: 'true'
    app: wide-ep-lws-nvidia-gpu-vllm-0-prefill
    disaggregatedset.x-k8s.io/name: wide-ep-lws-nvidia-gpu-vllm
    disaggregatedset.x-k8s.io/role: prefill
    disaggregatedset.x-k8s.io/slice: '0'
    leaderworkerset.sigs.k8s.io/name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill-0
    apps.kubernetes.io/pod-index: '0'
  containers:
  - name: vllm
    image: ghcr.io/llm-d/llm-d-cuda:v0.8.1
    command:
    - /bin/bash
    - -c
    args:
    - |-
      find /dev/shm -type f -delete
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * DP_SIZE_LOCAL ))
      exec vllm serve \
        deepseek-ai/DeepSeek-R1-0528 \
        --port 8000 \
        --gpu-memory-utilization 0.80 \
        --disable-access-log-for-endpoints=/health,/metrics \
        --data-parallel-multi-port-external-lb \
        --data-parallel-supervisor-port 8008 \
        --enable-expert-parallel \
        --tensor-parallel-size $TP_SIZE \
        --data-parallel-size $((LWS_GROUP_SIZE * DP_SIZE_LOCAL)) \
        --data-parallel-size-local $DP_SIZE_LOCAL \
        --data-parallel-address ${LWS_LEADER_ADDRESS} \
        --data-parallel-rpc-port 5555 \
        --data-parallel-start-rank $START_RANK \
        --kv_transfer_config '{"kv_connector":"NixlConnector",
                                "kv_role":"kv_both",
                                "kv_load_failure_policy":"fail"}' \
        --moe-backend deep_gemm \
        --all2all-backend deepep_high_throughput
    env:
    - name: HF_HUB_CACHE
      value: /var/cache/huggingface
    - name: LWS_LEADER_ADDRESS
      value: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill-0.wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    - name: VLLM_ENGINE_READY_TIMEOUT_S
      value: '3000'
    - name: VLLM_HTTP_TIMEOUT_KEEP_ALIVE
      value: '120'
    - name: VLLM_MEMORY_PROFILER_ESTIMATE_CUDAGRAPHS
      value: '1'
    - name: VLLM_RANDOMIZE_DP_DUMMY_INPUTS
      value: '1'
    - name: DP_SIZE_LOCAL
      value: '8'
    - name: TP_SIZE
      value: '1'
    - name: VLLM_SKIP_P2P_CHECK
      value: '1'
    - name: VLLM_LOGGING_LEVEL
      value: INFO
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: VLLM_CACHE_ROOT
      value: /var/cache/vllm/vllm
    ports:
    - containerPort: 8000
      name: rank0
    - containerPort: 8001
      name: rank1
    - containerPort: 8002
      name: rank2
    - containerPort: 8003
      name: rank3
    - containerPort: 8004
      name: rank4
    - containerPort: 8005
      name: rank5
    - containerPort: 8006
      name: rank6
    - containerPort: 8007
      name: rank7
    - containerPort: 8008
      name: supervisor
    volumeMounts:
    - name: dshm
      mountPath: /dev/shm
    - name: hf-cache
      mountPath: /var/cache/huggingface
    - name: jit-cache
      mountPath: /var/cache/vllm
  volumes:
  - name: dshm
    emptyDir:
      medium: Memory
      sizeLimit: 2Gi
  - name: hf-cache
    emptyDir: {}
  - name: jit-cache
    emptyDir: {}
  expected:
    engine: vllm
    role: prefill
    ranks:
    - 0
    - 1
    - 2
    - 3
    - 4
    - 5
    - 6
    - 7
    streams: {}
    port: 8000
    port_per_rank: true
    why: 'each rank has its own port: 8000 + its local number'
- name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill-0-1
  labels:
    llm-d.ai/role: prefill
    llm-d.ai/guide: wide-ep-lws
    llm-d.ai/model: DeepSeek-R1-0528
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
    llm-d.ai/inference-serving: 'true'
    app: wide-ep-lws-nvidia-gpu-vllm-0-prefill
    disaggregatedset.x-k8s.io/name: wide-ep-lws-nvidia-gpu-vllm
    disaggregatedset.x-k8s.io/role: prefill
    disaggregatedset.x-k8s.io/slice: '0'
    leaderworkerset.sigs.k8s.io/name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
    statefulset.kubernetes.io/pod-name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill-0-1
    apps.kubernetes.io/pod-index: '1'
  containers:
  - name: vllm
    image: ghcr.io/llm-d/llm-d-cuda:v0.8.1
    command:
    - /bin/bash
    - -c
    args:
    - |-
      find /dev/shm -type f -delete
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * DP_SIZE_LOCAL ))
      exec vllm serve \
        deepseek-ai/DeepSeek-R1-0528 \
        --port 8000 \
        --gpu-memory-utilization 0.80 \
        --disable-access-log-for-endpoints=/health,/metrics \
        --data-parallel-multi-port-external-lb \
        --data-parallel-supervisor-port 8008 \
        --enable-expert-parallel \
        --tensor-parallel-size $TP_SIZE \
        --data-parallel-size $((LWS_GROUP_SIZE * DP_SIZE_LOCAL)) \
        --data-parallel-size-local $DP_SIZE_LOCAL \
        --data-parallel-address ${LWS_LEADER_ADDRESS} \
        --data-parallel-rpc-port 5555 \
        --data-parallel-start-rank $START_RANK \
        --kv_transfer_config '{"kv_connector":"NixlConnector",
                                "kv_role":"kv_both",
                                "kv_load_failure_policy":"fail"}' \
        --moe-backend deep_gemm \
        --all2all-backend deepep_high_throughput
    env:
    - name: HF_HUB_CACHE
      value: /var/cache/huggingface
    - name: LWS_LEADER_ADDRESS
      value: wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill-0.wide-ep-lws-nvidia-gpu-vllm-0-abcde-prefill.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
    - name: VLLM_ENGINE_READY_TIMEOUT_S
      value: '3000'
    - name: VLLM_HTTP_TIMEOUT_KEEP_ALIVE
      value: '120'
    - name: VLLM_MEMORY_PROFILER_ESTIMATE_CUDAGRAPHS
      value: '1'
    - name: VLLM_RANDOMIZE_DP_DUMMY_INPUTS
      value: '1'
    - name: DP_SIZE_LOCAL
      value: '8'
    - name: TP_SIZE
      value: '1'
    - name: VLLM_SKIP_P2P_CHECK
      value: '1'
    - name: VLLM_LOGGING_LEVEL
      value: INFO
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: VLLM_CACHE_ROOT
      value: /var/cache/vllm/vllm
    ports:
    - containerPort: 8000
      name: rank0
    - containerPort: 8001
      name: rank1
    - containerPort: 8002
      name: rank2
    - containerPort: 8003
      name: rank3
    - containerPort: 8004
      name: rank4
    - containerPort: 8005
      name: rank5
    - containerPort: 8006
      name: rank6
    - containerPort: 8007
      name: rank7
    - containerPort: 8008
      name: supervisor
    volumeMounts:
    - name: dshm
      mountPath: /dev/shm
    - name: hf-cache
      mountPath: /var/cache/huggingface
    - name: jit-cache
      mountPath: /var/cache/vllm
  volumes:
  - name: dshm
    emptyDir:
      medium: Memory
      sizeLimit: 2Gi
  - name: hf-cache
    emptyDir: {}
  - name: jit-cache
    emptyDir: {}
  expected:
    engine: vllm
    role: prefill
    ranks:
    - 8
    - 9
    - 10
    - 11
    - 12
    - 13
    - 14
    - 15
    streams: {}
    port: 8000
    port_per_rank: true
    why: 'each rank has its own port: 8000 + its local number'
- name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0
  labels:
    llm-d.ai/role: decode
    llm-d.ai/guide: wide-ep-lws
    llm-d.ai/model: DeepSeek-R1-0528
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
    llm-d.ai/inference-serving: 'true'
    app: wide-ep-lws-nvidia-gpu-vllm-0-decode
    disaggregatedset.x-k8s.io/name: wide-ep-lws-nvidia-gpu-vllm
    disaggregatedset.x-k8s.io/role: decode
    disaggregatedset.x-k8s.io/slice: '0'
    leaderworkerset.sigs.k8s.io/name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0
    apps.kubernetes.io/pod-index: '0'
  initContainers:
  - name: routing-proxy
    image: ghcr.io/llm-d/llm-d-router-disagg-sidecar:v0.8.1
    restartPolicy: Always
    args:
    - --port=8000
    - --data-parallel-size=8
    - --kv-connector=nixlv2
    - --zap-log-level=1
    - --secure-proxy=false
    - --enable-prefiller-sampling
    env:
    - name: LWS_LEADER_ADDRESS
      value: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0.wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    ports:
    - containerPort: 8000
      name: rank0
    - containerPort: 8001
      name: rank1
    - containerPort: 8002
      name: rank2
    - containerPort: 8003
      name: rank3
    - containerPort: 8004
      name: rank4
    - containerPort: 8005
      name: rank5
    - containerPort: 8006
      name: rank6
    - containerPort: 8007
      name: rank7
  containers:
  - name: vllm
    image: ghcr.io/llm-d/llm-d-cuda:v0.8.1
    command:
    - /bin/bash
    - -c
    args:
    - |-
      find /dev/shm -type f -delete
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * DP_SIZE_LOCAL ))
      exec vllm serve \
        deepseek-ai/DeepSeek-R1-0528 \
        --port 8200 \
        --disable-access-log-for-endpoints=/health,/metrics \
        --data-parallel-multi-port-external-lb \
        --data-parallel-supervisor-port=8208 \
        --enable-expert-parallel \
        --tensor-parallel-size $TP_SIZE \
        --max-num-batched-tokens ${MAX_TOKENS} \
        --max-num-seqs ${MAX_TOKENS} \
        --data-parallel-size $((LWS_GROUP_SIZE * DP_SIZE_LOCAL)) \
        --data-parallel-size-local $DP_SIZE_LOCAL \
        --data-parallel-address ${LWS_LEADER_ADDRESS} \
        --data-parallel-rpc-port 5555 \
        --data-parallel-start-rank $START_RANK \
        --kv_transfer_config '{"kv_connector":"NixlConnector",
                                "kv_role":"kv_both",
                                "kv_load_failure_policy":"fail"}' \
        --enable-dbo \
        --dbo-decode-token-threshold 32 \
        --all2all-backend deepep_low_latency \
        --moe-backend deep_gemm
    env:
    - name: HF_HUB_CACHE
      value: /var/cache/huggingface
    - name: LWS_LEADER_ADDRESS
      value: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0.wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    - name: MAX_TOKENS
      value: '256'
    - name: VLLM_USE_DEEP_GEMM
      value: '1'
    - name: VLLM_MEMORY_PROFILER_ESTIMATE_CUDAGRAPHS
      value: '1'
    - name: VLLM_RANDOMIZE_DP_DUMMY_INPUTS
      value: '1'
    - name: DP_SIZE_LOCAL
      value: '8'
    - name: TP_SIZE
      value: '1'
    - name: VLLM_SKIP_P2P_CHECK
      value: '1'
    - name: VLLM_LOGGING_LEVEL
      value: INFO
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: VLLM_CACHE_ROOT
      value: /var/cache/vllm/vllm
    ports:
    - containerPort: 8200
      name: vllm-rank0
    - containerPort: 8201
      name: vllm-rank1
    - containerPort: 8202
      name: vllm-rank2
    - containerPort: 8203
      name: vllm-rank3
    - containerPort: 8204
      name: vllm-rank4
    - containerPort: 8205
      name: vllm-rank5
    - containerPort: 8206
      name: vllm-rank6
    - containerPort: 8207
      name: vllm-rank7
    - containerPort: 8208
      name: supervisor
    volumeMounts:
    - name: dshm
      mountPath: /dev/shm
    - name: hf-cache
      mountPath: /var/cache/huggingface
    - name: jit-cache
      mountPath: /var/cache/vllm
  volumes:
  - name: dshm
    emptyDir:
      medium: Memory
      sizeLimit: 2Gi
  - name: hf-cache
    emptyDir: {}
  - name: jit-cache
    emptyDir: {}
  expected:
    engine: vllm
    role: decode
    ranks:
    - 0
    - 1
    - 2
    - 3
    - 4
    - 5
    - 6
    - 7
    streams: {}
    port: 8000
    port_per_rank: true
    why: 'each rank has its own port: 8000 + its local number at the sidecar, 8200 + that number at vLLM'
- name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0-1
  labels:
    llm-d.ai/role: decode
    llm-d.ai/guide: wide-ep-lws
    llm-d.ai/model: DeepSeek-R1-0528
    llm-d.ai/accelerator-variant: gpu
    llm-d.ai/accelerator-vendor: nvidia
    llm-d.ai/inference-serving: 'true'
    app: wide-ep-lws-nvidia-gpu-vllm-0-decode
    disaggregatedset.x-k8s.io/name: wide-ep-lws-nvidia-gpu-vllm
    disaggregatedset.x-k8s.io/role: decode
    disaggregatedset.x-k8s.io/slice: '0'
    leaderworkerset.sigs.k8s.io/name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
    statefulset.kubernetes.io/pod-name: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0-1
    apps.kubernetes.io/pod-index: '1'
  initContainers:
  - name: routing-proxy
    image: ghcr.io/llm-d/llm-d-router-disagg-sidecar:v0.8.1
    restartPolicy: Always
    args:
    - --port=8000
    - --data-parallel-size=8
    - --kv-connector=nixlv2
    - --zap-log-level=1
    - --secure-proxy=false
    - --enable-prefiller-sampling
    env:
    - name: LWS_LEADER_ADDRESS
      value: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0.wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
    ports:
    - containerPort: 8000
      name: rank0
    - containerPort: 8001
      name: rank1
    - containerPort: 8002
      name: rank2
    - containerPort: 8003
      name: rank3
    - containerPort: 8004
      name: rank4
    - containerPort: 8005
      name: rank5
    - containerPort: 8006
      name: rank6
    - containerPort: 8007
      name: rank7
  containers:
  - name: vllm
    image: ghcr.io/llm-d/llm-d-cuda:v0.8.1
    command:
    - /bin/bash
    - -c
    args:
    - |-
      find /dev/shm -type f -delete
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * DP_SIZE_LOCAL ))
      exec vllm serve \
        deepseek-ai/DeepSeek-R1-0528 \
        --port 8200 \
        --disable-access-log-for-endpoints=/health,/metrics \
        --data-parallel-multi-port-external-lb \
        --data-parallel-supervisor-port=8208 \
        --enable-expert-parallel \
        --tensor-parallel-size $TP_SIZE \
        --max-num-batched-tokens ${MAX_TOKENS} \
        --max-num-seqs ${MAX_TOKENS} \
        --data-parallel-size $((LWS_GROUP_SIZE * DP_SIZE_LOCAL)) \
        --data-parallel-size-local $DP_SIZE_LOCAL \
        --data-parallel-address ${LWS_LEADER_ADDRESS} \
        --data-parallel-rpc-port 5555 \
        --data-parallel-start-rank $START_RANK \
        --kv_transfer_config '{"kv_connector":"NixlConnector",
                                "kv_role":"kv_both",
                                "kv_load_failure_policy":"fail"}' \
        --enable-dbo \
        --dbo-decode-token-threshold 32 \
        --all2all-backend deepep_low_latency \
        --moe-backend deep_gemm
    env:
    - name: HF_HUB_CACHE
      value: /var/cache/huggingface
    - name: LWS_LEADER_ADDRESS
      value: wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode-0.wide-ep-lws-nvidia-gpu-vllm-0-abcde-decode.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
    - name: MAX_TOKENS
      value: '256'
    - name: VLLM_USE_DEEP_GEMM
      value: '1'
    - name: VLLM_MEMORY_PROFILER_ESTIMATE_CUDAGRAPHS
      value: '1'
    - name: VLLM_RANDOMIZE_DP_DUMMY_INPUTS
      value: '1'
    - name: DP_SIZE_LOCAL
      value: '8'
    - name: TP_SIZE
      value: '1'
    - name: VLLM_SKIP_P2P_CHECK
      value: '1'
    - name: VLLM_LOGGING_LEVEL
      value: INFO
    - name: VLLM_NIXL_SIDE_CHANNEL_HOST
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: VLLM_CACHE_ROOT
      value: /var/cache/vllm/vllm
    ports:
    - containerPort: 8200
      name: vllm-rank0
    - containerPort: 8201
      name: vllm-rank1
    - containerPort: 8202
      name: vllm-rank2
    - containerPort: 8203
      name: vllm-rank3
    - containerPort: 8204
      name: vllm-rank4
    - containerPort: 8205
      name: vllm-rank5
    - containerPort: 8206
      name: vllm-rank6
    - containerPort: 8207
      name: vllm-rank7
    - containerPort: 8208
      name: supervisor
    volumeMounts:
    - name: dshm
      mountPath: /dev/shm
    - name: hf-cache
      mountPath: /var/cache/huggingface
    - name: jit-cache
      mountPath: /var/cache/vllm
  volumes:
  - name: dshm
    emptyDir:
      medium: Memory
      sizeLimit: 2Gi
  - name: hf-cache
    emptyDir: {}
  - name: jit-cache
    emptyDir: {}
  expected:
    engine: vllm
    role: decode
    ranks:
    - 8
    - 9
    - 10
    - 11
    - 12
    - 13
    - 14
    - 15
    streams: {}
    port: 8000
    port_per_rank: true
    why: 'each rank has its own port: 8000 + its local number at the sidecar, 8200 + that number at vLLM'
