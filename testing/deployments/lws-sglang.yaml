project: LeaderWorkerSet
example: SGLang on two nodes
source:
  repository: kubernetes-sigs/lws
  commit: 060ab4da17eea1f0865fcbd3236bb1075e2cea32
  path: docs/examples/sglang/lws.yaml
  how: read
selector: leaderworkerset.sigs.k8s.io/name=sglang
trimmed: hash labels; unrelated env
pods:
- name: sglang-0
  labels:
    role: leader
    leaderworkerset.sigs.k8s.io/name: sglang
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: sglang-0
    apps.kubernetes.io/pod-index: '0'
  containers:
  - name: sglang-leader
    image: lmsysorg/sglang:latest
    command:
    - python3
    - -m
    - sglang.launch_server
    - --model-path
    - meta-llama/Meta-Llama-3.1-8B-Instruct
    - --tp
    - '2'
    - --dist-init-addr
    - $(LWS_LEADER_ADDRESS):20000
    - --nnodes
    - $(LWS_GROUP_SIZE)
    - --node-rank
    - $(LWS_WORKER_INDEX)
    - --trust-remote-code
    - --host
    - 0.0.0.0
    - --port
    - '40000'
    env:
    - name: LWS_LEADER_ADDRESS
      value: sglang-0.sglang.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    ports:
    - containerPort: 40000
  expected:
    engine: sglang
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 40000
- name: sglang-0-1
  labels:
    leaderworkerset.sigs.k8s.io/name: sglang
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
    statefulset.kubernetes.io/pod-name: sglang-0-1
    apps.kubernetes.io/pod-index: '1'
  containers:
  - name: sglang-worker
    image: lmsysorg/sglang:latest
    command:
    - python3
    - -m
    - sglang.launch_server
    - --model-path
    - meta-llama/Meta-Llama-3.1-8B-Instruct
    - --tp
    - '2'
    - --dist-init-addr
    - $(LWS_LEADER_ADDRESS):20000
    - --nnodes
    - $(LWS_GROUP_SIZE)
    - --node-rank
    - $(LWS_WORKER_INDEX)
    - --trust-remote-code
    env:
    - name: LWS_LEADER_ADDRESS
      value: sglang-0.sglang.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
  expected:
    engine: sglang
    role: aggregate
    ranks: []
    streams: {}
    why: a tensor shard of the leader's rank
