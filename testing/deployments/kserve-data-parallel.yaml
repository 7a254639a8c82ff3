# The sample merged into config/llmisvcconfig/*.yaml by a script, not by the controller. Namespace default; TLS off (the setting's default).
project: KServe
example: data parallelism on four nodes
source:
  repository: kserve/kserve
  commit: aaac4e294dae2c7b1aa1886447793f3aa1c30912
  path: docs/samples/llmisvc/dp-ep/deepseek-r1-gpu-rdma-roce/llm-inference-service-dp-ep-deepseek-r1-gpu-deepep-ht.yaml
  how: read
selector: app.kubernetes.io/name=deepseek-r1-0528
trimmed: the scripts' RoCE detection, comments and top-level echo lines; the args that the controller appends to the scheduler (--config-text); hash labels; unrelated env
pods:
- name: deepseek-r1-0528-kserve-mn-0
  labels:
    app.kubernetes.io/name: deepseek-r1-0528
    app.kubernetes.io/part-of: llminferenceservice
    app.kubernetes.io/component: llminferenceservice-workload-leader
    kserve.io/component: workload
    llm-d.ai/role: both
    leaderworkerset.sigs.k8s.io/name: deepseek-r1-0528-kserve-mn
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: deepseek-r1-0528-kserve-mn-0
    apps.kubernetes.io/pod-index: '0'
  containers:
  - name: main
    image: ghcr.io/llm-d/llm-d-cuda:v0.9.0
    command:
    - /bin/bash
    - -c
    - |-
      RESOLVE_ATTEMPTS=${DP_ADDRESS_RESOLVE_ATTEMPTS:-30}
      for ((i=1; i<=RESOLVE_ATTEMPTS; i++)); do
        DP_ADDRESS=$(getent hosts ${LWS_LEADER_ADDRESS} | cut -d' ' -f1)
        if [ -n "$DP_ADDRESS" ]; then
          echo "DP_ADDRESS=${DP_ADDRESS} (resolved on attempt $i)"
          break
        else
          echo "DP_ADDRESS resolution failed on attempt $i, retrying..."
          sleep 1
        fi
      done
      if [ -z "$DP_ADDRESS" ]; then
        echo "WARNING: Failed to resolve DP_ADDRESS after ${RESOLVE_ATTEMPTS} attempts, falling back to LWS_LEADER_ADDRESS"
        DP_ADDRESS=${LWS_LEADER_ADDRESS}
        echo "DP_ADDRESS=${DP_ADDRESS} (fallback)"
      fi
      START_RANK=0
      ACCESS_LOG_ARGS="--disable-uvicorn-access-log"
      VLLM_VERSION=$(vllm --version 2>/dev/null | tail -1 | awk '{print $NF}')
      if [[ "$VLLM_VERSION" =~ ^[0-9]+\.[0-9]+ ]] && [ "$(printf '%s\n%s\n' "0.16.0" "${VLLM_VERSION}" | sort -V | head -1)" = "0.16.0" ]; then
        ACCESS_LOG_ARGS="--disable-access-log-for-endpoints /health,/metrics,/ping"
      fi
      SHUTDOWN_TIMEOUT_ARGS=""
      if [[ "$VLLM_VERSION" =~ ^[0-9]+\.[0-9]+ ]] && [ "$(printf '%s\n%s\n' "0.18.0" "${VLLM_VERSION}" | sort -V | head -1)" = "0.18.0" ]; then
        SHUTDOWN_TIMEOUT_ARGS="--shutdown-timeout 40"
      fi
      KV_TRANSFER_ARGS=""
      if [[ "$VLLM_VERSION" =~ ^[0-9]+\.[0-9]+ ]] && [ "$(printf '%s\n%s\n' "0.22.0" "${VLLM_VERSION}" | sort -V | head -1)" = "0.22.0" ]; then
        if [[ "${VLLM_ADDITIONAL_ARGS:-}" != *"--kv-transfer-config"* ]] && [[ "${VLLM_ADDITIONAL_ARGS:-}" != *"--kv_transfer_config"* ]] && [[ "$*" != *"--kv-transfer-config"* ]] && [[ "$*" != *"--kv_transfer_config"* ]]; then
          KV_TRANSFER_ARGS=""
        fi
      fi
      eval "exec vllm serve \
        /mnt/models \
        --served-model-name "deepseek-ai/DeepSeek-R1-0528" "publishers/default/models/deepseek-ai/DeepSeek-R1-0528" \
        --port 8000 \
        --api-server-count ${VLLM_API_SERVER_COUNT:-8} \
      --enable-expert-parallel \
      --tensor-parallel-size 1 \
        --data-parallel-size 32 \
        --data-parallel-size-local 8 \
        --data-parallel-address ${DP_ADDRESS} \
        --data-parallel-rpc-port 5555 \
        --data-parallel-start-rank $START_RANK \
        ${ACCESS_LOG_ARGS} \
        ${SHUTDOWN_TIMEOUT_ARGS} \
        ${KV_TRANSFER_ARGS} \
         \
         \
         \
        ${VLLM_ADDITIONAL_ARGS} \
        $@"
    - --
    env:
    - name: LWS_LEADER_ADDRESS
      value: deepseek-r1-0528-kserve-mn-0.deepseek-r1-0528-kserve-mn.default
    - name: LWS_GROUP_SIZE
      value: '4'
    - name: LWS_WORKER_INDEX
      value: '0'
    - name: VLLM_LOGGING_LEVEL
      value: INFO
    - name: VLLM_ADDITIONAL_ARGS
      value: --gpu-memory-utilization 0.95 --max-model-len 8192 --enforce-eager
    - name: VLLM_ALL2ALL_BACKEND
      value: deepep_high_throughput
    ports:
    - containerPort: 8000
  expected:
    engine: vllm
    role: aggregate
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
- name: deepseek-r1-0528-kserve-mn-0-1
  labels:
    app.kubernetes.io/name: deepseek-r1-0528
    app.kubernetes.io/part-of: llminferenceservice
    app.kubernetes.io/component: llminferenceservice-workload-worker
    leaderworkerset.sigs.k8s.io/name: deepseek-r1-0528-kserve-mn
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
    statefulset.kubernetes.io/pod-name: deepseek-r1-0528-kserve-mn-0-1
    apps.kubernetes.io/pod-index: '1'
  containers:
  - name: main
    image: ghcr.io/llm-d/llm-d-cuda:v0.9.0
    command:
    - /bin/bash
    - -c
    - |-
      RESOLVE_ATTEMPTS=${DP_ADDRESS_RESOLVE_ATTEMPTS:-30}
      for ((i=1; i<=RESOLVE_ATTEMPTS; i++)); do
        DP_ADDRESS=$(getent hosts ${LWS_LEADER_ADDRESS} | cut -d' ' -f1)
        if [ -n "$DP_ADDRESS" ]; then
          echo "DP_ADDRESS=${DP_ADDRESS} (resolved on attempt $i)"
          break
        else
          echo "DP_ADDRESS resolution failed on attempt $i, retrying..."
          sleep 1
        fi
      done
      if [ -z "$DP_ADDRESS" ]; then
        echo "WARNING: Failed to resolve DP_ADDRESS after ${RESOLVE_ATTEMPTS} attempts, falling back to LWS_LEADER_ADDRESS"
        DP_ADDRESS=${LWS_LEADER_ADDRESS}
        echo "DP_ADDRESS=${DP_ADDRESS} (fallback)"
      fi
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * 8 ))
      ACCESS_LOG_ARGS="--disable-uvicorn-access-log"
      VLLM_VERSION=$(vllm --version 2>/dev/null | tail -1 | awk '{print $NF}')
      if [[ "$VLLM_VERSION" =~ ^[0-9]+\.[0-9]+ ]] && [ "$(printf '%s\n%s\n' "0.16.0" "${VLLM_VERSION}" | sort -V | head -1)" = "0.16.0" ]; then
        ACCESS_LOG_ARGS="--disable-access-log-for-endpoints /health,/metrics,/ping"
      fi
      SHUTDOWN_TIMEOUT_ARGS=""
      if [[ "$VLLM_VERSION" =~ ^[0-9]+\.[0-9]+ ]] && [ "$(printf '%s\n%s\n' "0.18.0" "${VLLM_VERSION}" | sort -V | head -1)" = "0.18.0" ]; then
        SHUTDOWN_TIMEOUT_ARGS="--shutdown-timeout 40"
      fi
      KV_TRANSFER_ARGS=""
      if [[ "$VLLM_VERSION" =~ ^[0-9]+\.[0-9]+ ]] && [ "$(printf '%s\n%s\n' "0.22.0" "${VLLM_VERSION}" | sort -V | head -1)" = "0.22.0" ]; then
        if [[ "${VLLM_ADDITIONAL_ARGS:-}" != *"--kv-transfer-config"* ]] && [[ "${VLLM_ADDITIONAL_ARGS:-}" != *"--kv_transfer_config"* ]] && [[ "$*" != *"--kv-transfer-config"* ]] && [[ "$*" != *"--kv_transfer_config"* ]]; then
          KV_TRANSFER_ARGS=""
        fi
      fi
      eval "exec vllm serve \
        /mnt/models \
        --served-model-name "deepseek-ai/DeepSeek-R1-0528" "publishers/default/models/deepseek-ai/DeepSeek-R1-0528" \
        --port 8000 \
      --enable-expert-parallel \
      --tensor-parallel-size 1 \
        --data-parallel-size 32 \
        --data-parallel-size-local 8 \
        --data-parallel-address ${DP_ADDRESS} \
        --data-parallel-rpc-port 5555 \
        --data-parallel-start-rank $START_RANK \
        --headless \
        ${ACCESS_LOG_ARGS} \
        ${SHUTDOWN_TIMEOUT_ARGS} \
        ${KV_TRANSFER_ARGS} \
         \
         \
         \
        ${VLLM_ADDITIONAL_ARGS} \
        $@"
    - --
    env:
    - name: LWS_LEADER_ADDRESS
      value: deepseek-r1-0528-kserve-mn-0.deepseek-r1-0528-kserve-mn.default
    - name: LWS_GROUP_SIZE
      value: '4'
    - name: LWS_WORKER_INDEX
      value: '1'
    - name: VLLM_LOGGING_LEVEL
      value: INFO
    - name: VLLM_ADDITIONAL_ARGS
      value: --gpu-memory-utilization 0.95 --max-model-len 8192 --enforce-eager
    - name: VLLM_ALL2ALL_BACKEND
      value: deepep_high_throughput
    ports:
    - containerPort: 8000
  expected:
    engine: vllm
    role: aggregate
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
    leader: deepseek-r1-0528-kserve-mn-0
- name: scheduler-0
  labels:
    app.kubernetes.io/name: deepseek-r1-0528
    app.kubernetes.io/part-of: llminferenceservice
    app.kubernetes.io/component: llminferenceservice-router-scheduler
  containers:
  - name: main
    image: ghcr.io/llm-d/llm-d-router-endpoint-picker:v0.10.0
    command:
    - /app/epp
    - --pool-name
    - deepseek-r1-0528-inference-pool
    - --pool-namespace
    - default
    - --zap-encoder
    - json
    - --grpc-port
    - '9002'
    - --grpc-health-port
    - '9003'
    - ''
    - ''
    - ''
    - ''
    ports:
    - containerPort: 9002
      name: grpc
    - containerPort: 9003
      name: grpc-health
    - containerPort: 9090
      name: metrics
    - containerPort: 5557
      name: zmq
  expected:
    engine: none
    why: the endpoint picker
