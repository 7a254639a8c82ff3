project: production-stack
example: shared LMCache server
source:
  repository: vllm-project/production-stack
  commit: a6c01db05f65f556235413ba8dbcfb0c01132fff
  path: tutorials/assets/values-06-shared-storage.yaml
  how: rendered
selector: app.kubernetes.io/instance=vllm
trimmed: hash labels; unrelated env
pods:
- name: mistral-0
  labels:
    model: mistral
    helm-release-name: vllm
    app.kubernetes.io/name: mistral
    app.kubernetes.io/instance: vllm
    app.kubernetes.io/component: serving-engine
    app.kubernetes.io/part-of: vllm-stack
    app.kubernetes.io/managed-by: helm
    environment: test
    release: test
  containers:
  - name: vllm
    image: lmcache/vllm-openai:latest-nightly
    command:
    - /opt/venv/bin/vllm
    - serve
    - mistralai/Mistral-7B-Instruct-v0.2
    - --host
    - 0.0.0.0
    - --port
    - '8000'
    - --enable-prefix-caching
    - --max-model-len
    - '16384'
    - --kv-transfer-config
    - '{"kv_connector":"LMCacheConnectorV1","kv_role":"kv_both"}'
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
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 8000
- name: cache-server-0
  labels:
    app.kubernetes.io/name: cache-server
    app.kubernetes.io/instance: vllm
    app.kubernetes.io/component: cache-server
    app.kubernetes.io/part-of: vllm-stack
    app.kubernetes.io/managed-by: helm
    environment: cacheserver
    release: cacheserver
  containers:
  - name: lmcache-server
    image: lmcache/vllm-openai:latest
    command:
    - /opt/venv/bin/lmcache_server
    - 0.0.0.0
    - '8080'
    ports:
    - containerPort: 8080
      name: caserver-cport
  expected:
    engine: none
    why: LMCache's server, in an image of vLLM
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
    image: lmcache/lmstack-router:latest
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
    - session
    - --session-key
    - x-user-id
    - --engine-stats-interval
    - '15'
    - --request-stats-window
    - '60'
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
