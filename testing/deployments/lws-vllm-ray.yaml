project: LeaderWorkerSet
example: vLLM with Ray on two nodes
source:
  repository: kubernetes-sigs/lws
  commit: 060ab4da17eea1f0865fcbd3236bb1075e2cea32
  path: docs/examples/vllm/GPU/lws.yaml
  how: read
selector: leaderworkerset.sigs.k8s.io/name=vllm
trimmed: hash labels; unrelated env
pods:
- name: vllm-0
  labels:
    role: leader
    leaderworkerset.sigs.k8s.io/name: vllm
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
    statefulset.kubernetes.io/pod-name: vllm-0
    apps.kubernetes.io/pod-index: '0'
  containers:
  - name: vllm-leader
    image: vllm/vllm-openai:v0.8.5
    command:
    - sh
    - -c
    - bash /vllm-workspace/examples/online_serving/multi-node-serving.sh leader --ray_cluster_size=$(LWS_GROUP_SIZE); python3 -m vllm.entrypoints.openai.api_server --port 8080 --model meta-llama/Llama-3.1-405B-Instruct --tensor-parallel-size 8 --pipeline_parallel_size 2
    env:
    - name: LWS_LEADER_ADDRESS
      value: vllm-0.vllm.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    ports:
    - containerPort: 8080
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 8080
- name: vllm-0-1
  labels:
    leaderworkerset.sigs.k8s.io/name: vllm
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
    statefulset.kubernetes.io/pod-name: vllm-0-1
    apps.kubernetes.io/pod-index: '1'
  containers:
  - name: vllm-worker
    image: vllm/vllm-openai:v0.8.5
    command:
    - sh
    - -c
    - bash /vllm-workspace/examples/online_serving/multi-node-serving.sh worker --ray_address=$(LWS_LEADER_ADDRESS)
    env:
    - name: LWS_LEADER_ADDRESS
      value: vllm-0.vllm.default
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
  expected:
    engine: vllm
    role: aggregate
    ranks: []
    streams: {}
    why: a Ray worker with a pipeline stage of the leader's rank; no server
