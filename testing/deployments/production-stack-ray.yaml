# Labels, port 8080 and the ray start command: read in ray-project/kuberay feeaf72facab4881ba2b179248bb67315634e229.
project: production-stack
example: pipeline parallelism with Ray
source:
  repository: vllm-project/production-stack
  commit: a6c01db05f65f556235413ba8dbcfb0c01132fff
  path: tutorials/assets/values-15-a-minimal-pipeline-parallel-example-raycluster.yaml
  how: rendered
selector: environment=test,release=test
trimmed: hash labels; unrelated env
pods:
- name: head
  labels:
    model: distilgpt2-raycluster
    helm-release-name: vllm
    environment: test
    release: test
    ray.io/is-ray-node: 'yes'
    ray.io/cluster: vllm-distilgpt2-raycluster-raycluster
    ray.io/node-type: head
    ray.io/group: headgroup
    ray.io/identifier: vllm-distilgpt2-raycluster-raycluster-head
    app.kubernetes.io/name: kuberay
    app.kubernetes.io/created-by: kuberay-operator
  containers:
  - name: vllm-ray-head
    image: lmcache/vllm-openai:latest
    command:
    - /bin/bash
    - -c
    - --
    args:
    - ' /bin/bash -c " cp /entrypoint/vllm-entrypoint.sh \$HOME/vllm-entrypoint.sh && chmod +x \$HOME/vllm-entrypoint.sh && \$HOME/vllm-entrypoint.sh & echo \"Running vllm command in the background.\""  && ulimit -n ${RAY_START_ULIMIT_OPEN_FILES:-65536}; ray start --head  --block  --dashboard-agent-listen-port=52365  --dashboard-host=0.0.0.0  --metrics-export-port=8080  --num-cpus=1  --num-gpus=1 '
    env:
    - name: VLLM_HOST_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: VLLM_USE_V1
      value: '0'
    ports:
    - containerPort: 8000
      name: container-port
    - containerPort: 8080
      name: metrics
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 8000
    needs_answer: true
    why: vllm serve is only in a ConfigMap's script; the pod's spec does not show it
- name: worker-0
  labels:
    model: distilgpt2-raycluster
    helm-release-name: vllm
    environment: test
    release: test
    ray.io/is-ray-node: 'yes'
    ray.io/cluster: vllm-distilgpt2-raycluster-raycluster
    ray.io/node-type: worker
    ray.io/group: ray
    ray.io/identifier: vllm-distilgpt2-raycluster-raycluster-worker
    app.kubernetes.io/name: kuberay
    app.kubernetes.io/created-by: kuberay-operator
  containers:
  - name: vllm-ray-worker
    image: lmcache/vllm-openai:latest
    command:
    - /bin/bash
    - -c
    - --
    args:
    - 'ulimit -n ${RAY_START_ULIMIT_OPEN_FILES:-65536}; ray start  --address=vllm-distilgpt2-raycluster-raycluster-head-svc.default.svc.cluster.local:6379  --block  --dashboard-agent-listen-port=52365  --metrics-export-port=8080  --num-cpus=1  --num-gpus=1 '
    env:
    - name: VLLM_HOST_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: VLLM_USE_V1
      value: '0'
    ports:
    - containerPort: 8080
      name: metrics
  expected:
    engine: vllm
    role: aggregate
    ranks: []
    streams: {}
    why: a Ray worker with a pipeline stage of the head's rank; no server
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
    why: the router; outside the selector
