# The sample merged into config/llmisvcconfig/*.yaml by a script, not by the controller. Namespace default; TLS off (the setting's default).
project: KServe
example: single node
source:
  repository: kserve/kserve
  commit: aaac4e294dae2c7b1aa1886447793f3aa1c30912
  path: docs/samples/llmisvc/single-node-gpu/llm-inference-service-qwen2-7b-gpu.yaml
  how: read
selector: app.kubernetes.io/name=qwen2-7b-instruct-single
trimmed: the scripts' RoCE detection, comments and top-level echo lines; the args that the controller appends to the scheduler (--config-text); hash labels; unrelated env
pods:
- name: workload-0
  labels:
    app.kubernetes.io/name: qwen2-7b-instruct-single
    app.kubernetes.io/part-of: llminferenceservice
    app.kubernetes.io/component: llminferenceservice-workload
    kserve.io/component: workload
    llm-d.ai/role: both
  containers:
  - name: main
    image: ghcr.io/llm-d/llm-d-cuda:v0.9.0
    command:
    - /bin/bash
    - -c
    - |-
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
      eval "exec vllm serve /mnt/models \
        --served-model-name "Qwen/Qwen2.5-7B-Instruct" "publishers/default/models/Qwen/Qwen2.5-7B-Instruct" \
        --port 8000 \
        ${ACCESS_LOG_ARGS} \
        ${SHUTDOWN_TIMEOUT_ARGS} \
        ${KV_TRANSFER_ARGS} \
       \
         \
         \
         \
        ${VLLM_ADDITIONAL_ARGS} \
        $@"
    - --
    env:
    - name: VLLM_LOGGING_LEVEL
      value: INFO
    ports:
    - containerPort: 8000
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 8000
- name: scheduler-0
  labels:
    app.kubernetes.io/name: qwen2-7b-instruct-single
    app.kubernetes.io/part-of: llminferenceservice
    app.kubernetes.io/component: llminferenceservice-router-scheduler
  containers:
  - name: main
    image: ghcr.io/llm-d/llm-d-router-endpoint-picker:v0.10.0
    command:
    - /app/epp
    - --pool-name
    - qwen2-7b-instruct-single-inference-pool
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
