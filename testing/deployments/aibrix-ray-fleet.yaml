# Labels, port 8080 and the ray start command: read in ray-project/kuberay feeaf72facab4881ba2b179248bb67315634e229.
# "abcde" stands for a hash.
project: AIBrix
example: RayClusterFleet on two nodes
source:
  repository: vllm-project/aibrix
  commit: e3e10f9e4aebe9aac5e7d992fb87d2648e01628b
  path: samples/distributed/fleet-two-node.yaml
  how: read
selector: model.aibrix.ai/name=qwen-coder-7b-instruct
trimmed: hash labels; unrelated env
pods:
- name: head
  labels:
    model.aibrix.ai/name: qwen-coder-7b-instruct
    orchestration.aibrix.ai/raycluster-fleet-name: qwen-coder-7b-instruct
    ray.io/is-ray-node: 'yes'
    ray.io/cluster: qwen-coder-7b-instruct-abcde
    ray.io/node-type: head
    ray.io/group: headgroup
    ray.io/identifier: qwen-coder-7b-instruct-abcde-head
    app.kubernetes.io/name: kuberay
    app.kubernetes.io/created-by: kuberay-operator
  containers:
  - name: ray-head
    image: vllm/vllm-openai:v0.7.1
    command:
    - /bin/bash
    - -c
    args:
    - |
      ulimit -n 65536 && apt update && apt install -y wget net-tools && pip3 install ray[default] pyarrow pandas && echo "[INFO] Starting Ray head node..." && eval "$KUBERAY_GEN_RAY_START_CMD" &
      echo "[INFO] Waiting for Ray dashboard to be ready..." && until curl --max-time 5 --fail http://127.0.0.1:8265 > /dev/null 2>&1; do
        echo "[WAITING] $(date -u +'%Y-%m-%dT%H:%M:%SZ') - Ray dashboard not ready yet...";
        sleep 2;
      done && echo "[SUCCESS] Ray dashboard is available!" &&
      vllm serve Qwen/Qwen2.5-Coder-7B-Instruct \
        --served-model-name qwen-coder-7b-instruct \
        --tensor-parallel-size 2 \
        --distributed-executor-backend ray \
        --host 0.0.0.0 \
        --port 8000 \
        --dtype half
    env:
    - name: KUBERAY_GEN_RAY_START_CMD
      value: 'ray start --head  --block  --dashboard-agent-listen-port=52365  --dashboard-host=0.0.0.0  --metrics-export-port=8080  --num-cpus=4  --num-gpus=1 '
    ports:
    - containerPort: 6379
      name: gcs-server
    - containerPort: 8265
      name: dashboard
    - containerPort: 10001
      name: client
    - containerPort: 8000
      name: service
    - containerPort: 8080
      name: metrics
  - name: aibrix-runtime
    image: aibrix/runtime:v0.3.0
    command:
    - aibrix_runtime
    - --port
    - '8080'
    ports:
    - containerPort: 8080
  expected:
    engine: vllm
    role: aggregate
    ranks:
    - 0
    streams: {}
    port: 8000
    why: aibrix-runtime at 8080 is a management sidecar, no routing sidecar
- name: worker-0
  labels:
    model.aibrix.ai/name: qwen-coder-7b-instruct
    orchestration.aibrix.ai/raycluster-fleet-name: qwen-coder-7b-instruct
    ray.io/is-ray-node: 'yes'
    ray.io/cluster: qwen-coder-7b-instruct-abcde
    ray.io/node-type: worker
    ray.io/group: small-group
    ray.io/identifier: qwen-coder-7b-instruct-abcde-worker
    app.kubernetes.io/name: kuberay
    app.kubernetes.io/created-by: kuberay-operator
  containers:
  - name: ray-worker
    image: vllm/vllm-openai:v0.7.1
    command:
    - /bin/bash
    - -c
    args:
    - |
      ulimit -n 65536 && eval "$KUBERAY_GEN_RAY_START_CMD --node-ip-address=$MY_POD_IP" && tail -f /dev/null
    env:
    - name: MY_POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: KUBERAY_GEN_RAY_START_CMD
      value: 'ray start  --address=qwen-coder-7b-instruct-abcde-head-svc.default.svc.cluster.local:6379  --block  --dashboard-agent-listen-port=52365  --metrics-export-port=8080  --num-cpus=4  --num-gpus=1 '
    ports:
    - containerPort: 8080
      name: metrics
  expected:
    engine: vllm
    role: aggregate
    ranks: []
    streams: {}
    why: a Ray worker with a tensor shard of the head's rank; no server
