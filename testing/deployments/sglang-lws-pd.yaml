project: SGLang
example: P/D with data-parallel attention on LeaderWorkerSets
source:
  repository: sgl-project/sglang
  commit: 1d8d19dcaf62f58011b06b8982886b412f8f8ff2
  path: docs/references/multi_node_deployment/lws_pd/lws_pd_deploy.md
  how: read
selector: leaderworkerset.sigs.k8s.io/name in (deepseekr10528-prefill-main,deepseekr10528-decode-main)
trimmed: hash labels; unrelated env; the first folder of the model path
pods:
- name: deepseekr10528-prefill-main-0
  labels:
    role: leader
    leaderworkerset.sigs.k8s.io/name: deepseekr10528-prefill-main
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: deepseekr10528-prefill-main-0
    apps.kubernetes.io/pod-index: '0'
  containers:
  - name: sglang-leader
    image: lmsysorg/sglang:deepep
    command:
    - python3
    - -m
    - sglang.launch_server
    - --port
    - '30000'
    - --host
    - 0.0.0.0
    - --model-path
    - /models
    - --disaggregation-ib-device
    - mlx5_bond_0,mlx5_bond_1,mlx5_bond_2,mlx5_bond_3
    - --chunked-prefill-size
    - '524288'
    - --max-prefill-tokens
    - '32768'
    - --page-size
    - '64'
    - --ep-dispatch-algorithm
    - dynamic
    - --eplb-algorithm
    - deepseek
    - --enable-dp-lm-head
    - --enable-dp-attention
    - --dp-size
    - '16'
    - --disable-radix-cache
    - --moe-a2a-backend
    - deepep
    - --disaggregation-mode
    - prefill
    - --mem-fraction-static
    - '0.7'
    - --context-length
    - '32768'
    - --tp
    - '16'
    - --dist-init-addr
    - $(LWS_LEADER_ADDRESS):20102
    - --nnodes
    - $(LWS_GROUP_SIZE)
    - --node-rank
    - $(LWS_WORKER_INDEX)
    - --trust-remote-code
    - --ep-num-redundant-experts
    - '32'
    - --moe-dense-tp-size
    - '1'
    - --max-running-requests
    - '1024'
    env:
    - name: LWS_LEADER_ADDRESS
      value: deepseekr10528-prefill-main-0.deepseekr10528-prefill-main.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    ports:
    - containerPort: 30000
  expected:
    engine: sglang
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
    port: 30000
- name: deepseekr10528-prefill-main-0-1
  labels:
    leaderworkerset.sigs.k8s.io/name: deepseekr10528-prefill-main
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
    statefulset.kubernetes.io/pod-name: deepseekr10528-prefill-main-0-1
    apps.kubernetes.io/pod-index: '1'
  containers:
  - name: sglang-worker
    image: lmsysorg/sglang:deepep
    command:
    - python3
    - -m
    - sglang.launch_server
    - --model-path
    - /models
    - --disaggregation-ib-device
    - mlx5_bond_0,mlx5_bond_1,mlx5_bond_2,mlx5_bond_3
    - --chunked-prefill-size
    - '524288'
    - --max-prefill-tokens
    - '32768'
    - --page-size
    - '64'
    - --ep-dispatch-algorithm
    - dynamic
    - --eplb-algorithm
    - deepseek
    - --enable-dp-lm-head
    - --enable-dp-attention
    - --dp-size
    - '16'
    - --disable-radix-cache
    - --moe-a2a-backend
    - deepep
    - --disaggregation-mode
    - prefill
    - --mem-fraction-static
    - '0.7'
    - --context-length
    - '32768'
    - --tp
    - '16'
    - --dist-init-addr
    - $(LWS_LEADER_ADDRESS):20102
    - --nnodes
    - $(LWS_GROUP_SIZE)
    - --node-rank
    - $(LWS_WORKER_INDEX)
    - --trust-remote-code
    - --ep-num-redundant-experts
    - '32'
    - --moe-dense-tp-size
    - '1'
    - --max-running-requests
    - '1024'
    env:
    - name: LWS_LEADER_ADDRESS
      value: deepseekr10528-prefill-main-0.deepseekr10528-prefill-main.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
    ports:
    - containerPort: 30001
  expected:
    engine: sglang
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
    leader: deepseekr10528-prefill-main-0
- name: deepseekr10528-decode-main-0
  labels:
    role: leader
    leaderworkerset.sigs.k8s.io/name: deepseekr10528-decode-main
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: deepseekr10528-decode-main-0
    apps.kubernetes.io/pod-index: '0'
  containers:
  - name: sglang-leader
    image: lmsysorg/sglang:deepep
    command:
    - python3
    - -m
    - sglang.launch_server
    - --port
    - '30000'
    - --host
    - 0.0.0.0
    - --model-path
    - /models
    - --chunked-prefill-size
    - '262144'
    - --page-size
    - '64'
    - --enable-dp-attention
    - --enable-dp-lm-head
    - --dp-size
    - '16'
    - --moe-a2a-backend
    - deepep
    - --disaggregation-mode
    - decode
    - --mem-fraction-static
    - '0.849'
    - --context-length
    - '32768'
    - --disaggregation-ib-device
    - mlx5_bond_0,mlx5_bond_1,mlx5_bond_2,mlx5_bond_3
    - --cuda-graph-max-bs
    - '64'
    - --max-running-requests
    - '2048'
    - --tp-size
    - '16'
    - --dist-init-addr
    - $(LWS_LEADER_ADDRESS):20102
    - --nnodes
    - $(LWS_GROUP_SIZE)
    - --node-rank
    - $(LWS_WORKER_INDEX)
    - --trust-remote-code
    - --ep-num-redundant-experts
    - '32'
    - --moe-dense-tp-size
    - '1'
    env:
    - name: LWS_LEADER_ADDRESS
      value: deepseekr10528-decode-main-0.deepseekr10528-decode-main.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    ports:
    - containerPort: 30000
  expected:
    engine: sglang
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
    port: 30000
- name: deepseekr10528-decode-main-0-1
  labels:
    leaderworkerset.sigs.k8s.io/name: deepseekr10528-decode-main
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
    statefulset.kubernetes.io/pod-name: deepseekr10528-decode-main-0-1
    apps.kubernetes.io/pod-index: '1'
  containers:
  - name: sglang-worker
    image: lmsysorg/sglang:deepep
    command:
    - python3
    - -m
    - sglang.launch_server
    - --model-path
    - /models
    - --chunked-prefill-size
    - '262144'
    - --page-size
    - '64'
    - --enable-dp-attention
    - --enable-dp-lm-head
    - --dp-size
    - '16'
    - --moe-a2a-backend
    - deepep
    - --disaggregation-mode
    - decode
    - --mem-fraction-static
    - '0.849'
    - --context-length
    - '32768'
    - --disaggregation-ib-device
    - mlx5_bond_0,mlx5_bond_1,mlx5_bond_2,mlx5_bond_3
    - --cuda-graph-max-bs
    - '64'
    - --max-running-requests
    - '2048'
    - --tp-size
    - '16'
    - --dist-init-addr
    - $(LWS_LEADER_ADDRESS):20102
    - --nnodes
    - $(LWS_GROUP_SIZE)
    - --node-rank
    - $(LWS_WORKER_INDEX)
    - --trust-remote-code
    - --ep-num-redundant-experts
    - '32'
    - --moe-dense-tp-size
    - '1'
    env:
    - name: LWS_LEADER_ADDRESS
      value: deepseekr10528-decode-main-0.deepseekr10528-decode-main.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
    ports:
    - containerPort: 30001
  expected:
    engine: sglang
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
    leader: deepseekr10528-decode-main-0
- name: deepseekr10528-lb-main-0
  labels:
    app: deepseekr10528-lb
  containers:
  - name: sgl-minilb
    image: lmsysorg/sglang:deepep
    command:
    - python
    - -m
    - sglang_router.launch_router
    - --pd-disaggregation
    - --prefill
    - http://deepseekr10528-prefill-main:30000
    - --decode
    - http://deepseekr10528-decode-main:30000
    - --host
    - 0.0.0.0
    - --port
    - '8000'
    ports:
    - containerPort: 8000
  expected:
    engine: none
    why: the router, in the engine's image; outside the selector
