project: production-stack
example: disaggregated prefill
source:
  repository: vllm-project/production-stack
  commit: a6c01db05f65f556235413ba8dbcfb0c01132fff
  path: tutorials/assets/values-16-disagg-prefill.yaml
  how: rendered
selector: app.kubernetes.io/instance=vllm
trimmed: hash labels; unrelated env
pods:
- name: llama-prefill-0
  labels:
    model: llama-prefill
    helm-release-name: vllm
    app.kubernetes.io/name: llama-prefill
    app.kubernetes.io/instance: vllm
    app.kubernetes.io/component: serving-engine
    app.kubernetes.io/part-of: vllm-stack
    app.kubernetes.io/managed-by: helm
    environment: test
    release: test
  containers:
  - name: vllm
    image: lmcache/vllm-openai:2025-05-27-v1
    command:
    - /opt/venv/bin/vllm
    - serve
    - meta-llama/Llama-3.1-8B-Instruct
    - --host
    - 0.0.0.0
    - --port
    - '8000'
    - --enable-prefix-caching
    - --max-model-len
    - '32000'
    - --kv-transfer-config
    - '{"kv_connector":"LMCacheConnectorV1","kv_role":"kv_producer","kv_connector_extra_config":{"discard_partial_chunks": false, "lmcache_rpc_port": "sender"}}'
    env:
    - name: PYTHONHASHSEED
      value: '123'
    - name: VLLM_RPC_TIMEOUT
      value: '1000000'
    ports:
    - containerPort: 8000
      name: container-port
    - containerPort: 55555
      name: zmq-port
    - containerPort: 9999
      name: ucx-port
  expected:
    engine: vllm
    role: prefill
    ranks:
    - 0
    streams: {}
    port: 8000
- name: llama-decode-0
  labels:
    model: llama-decode
    helm-release-name: vllm
    app.kubernetes.io/name: llama-decode
    app.kubernetes.io/instance: vllm
    app.kubernetes.io/component: serving-engine
    app.kubernetes.io/part-of: vllm-stack
    app.kubernetes.io/managed-by: helm
    environment: test
    release: test
  containers:
  - name: vllm
    image: lmcache/vllm-openai:2025-05-27-v1
    command:
    - /opt/venv/bin/vllm
    - serve
    - meta-llama/Llama-3.1-8B-Instruct
    - --host
    - 0.0.0.0
    - --port
    - '8000'
    - --enable-prefix-caching
    - --max-model-len
    - '32000'
    - --kv-transfer-config
    - '{"kv_connector":"LMCacheConnectorV1","kv_role":"kv_consumer","kv_connector_extra_config":{"discard_partial_chunks": false, "lmcache_rpc_port": "receiver"}}'
    env:
    - name: PYTHONHASHSEED
      value: '123'
    - name: VLLM_RPC_TIMEOUT
      value: '1000000'
    ports:
    - containerPort: 8000
      name: container-port
    - containerPort: 55555
      name: zmq-port
    - containerPort: 9999
      name: ucx-port
  expected:
    engine: vllm
    role: decode
    ranks:
    - 0
    streams: {}
    port: 8000
- name: router-0
  labels:
    app.kubernetes.io/name: router
    app.kubernetes.io/instance: vllm
    app.kubernetes.io/component: router
    app.kubernetes.io/part-of: vllm-stack
    app.kubernetes.io/managed-by: helm
    environment: router
    release: router
  containers:
  - name: router-container
    image: lmcache/lmstack-router:pd
    args:
    - --host
    - 0.0.0.0
    - --port
    - '8000'
    - --service-discovery
    - k8s
    - --k8s-namespace
    - default
    - --k8s-service-discovery-type
    - pod-ip
    - --k8s-label-selector
    - environment=test,release=test
    - --routing-logic
    - disaggregated_prefill
    - --engine-stats-interval
    - '15'
    - --request-stats-window
    - '60'
    - --prefill-model-labels
    - llama-prefill
    - --decode-model-labels
    - llama-decode
    env:
    - name: PYTHONHASHSEED
      value: '123'
    ports:
    - containerPort: 8000
      name: router-port
    - containerPort: 9000
      name: lmcache-port
  expected:
    engine: none
    why: the router
