project: production-stack
example: minimal
source:
  repository: vllm-project/production-stack
  commit: a6c01db05f65f556235413ba8dbcfb0c01132fff
  path: tutorials/assets/values-01-minimal-example.yaml
  how: rendered
selector: app.kubernetes.io/instance=vllm
trimmed: hash labels; unrelated env
pods:
- name: opt125m-0
  labels:
    model: opt125m
    helm-release-name: vllm
    app.kubernetes.io/name: opt125m
    app.kubernetes.io/instance: vllm
    app.kubernetes.io/component: serving-engine
    app.kubernetes.io/part-of: vllm-stack
    app.kubernetes.io/managed-by: helm
    environment: test
    release: test
  containers:
  - name: vllm
    image: vllm/vllm-openai:latest
    command:
    - vllm
    - serve
    - facebook/opt-125m
    - --host
    - 0.0.0.0
    - --port
    - '8000'
    env:
    - name: PYTHONHASHSEED
      value: '123'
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
    - roundrobin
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
