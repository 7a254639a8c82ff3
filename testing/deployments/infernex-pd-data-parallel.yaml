# Controller labels and env: kubernetes-sigs/lws 060ab4da17eea1f0865fcbd3236bb1075e2cea32.
project: InferNex
example: P/D with a rank in each of two pods
source:
  repository: lsjfy-open-com/infernex-agent
  commit: fe833171e075bce373853cd89ad185dc057c038c
  path: examples/Minimax-m2.7-vLLM-pd-random.yaml
  how: rendered
selector: openfuyao.com/pdRole
trimmed: comments; unrelated env; further replicas; Redis; the init container that writes Mooncake's configuration
pods:
- name: mooncake-master-deployment-0
  labels:
    app: mooncake-master
    openfuyao.com/kvmanager: mooncake
  containers:
  - name: mooncake-master
    image: quay.io/ascend/vllm-ascend:v0.18.0
    command:
    - /bin/bash
    - -c
    ports:
    - name: rpc
      containerPort: 50051
    - name: http
      containerPort: 9003
    args:
    - |
      export LD_LIBRARY_PATH=/usr/local/lib:$LD_LIBRARY_PATH
      if [ -f /usr/local/Ascend/ascend-toolkit/set_env.sh ]; then
        echo 'export LD_LIBRARY_PATH=$LD_LIBRARY_PATH:/usr/local/Ascend/ascend-toolkit/latest/$(uname -i)-linux/devlib' >> /usr/local/Ascend/ascend-toolkit/set_env.sh
        source /usr/local/Ascend/ascend-toolkit/set_env.sh
      fi
      mooncake_master \
        --port 50051 \
        --metrics_port 9003 \
        --eviction_high_watermark_ratio 0.9 \
        --eviction_ratio 0.1
  expected:
    engine: none
    why: Mooncake's master, in the engine's image; outside the selector
- name: minimax-m27-proxy-0
  labels:
    helm.sh/chart: inference-backend-0.0.0-latest
    app.kubernetes.io/version: latest
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/instance: infernex-minimax-m27
    app.kubernetes.io/name: inference-backend
    app.kubernetes.io/component: proxy-server
    openfuyao.com/pdRole: leader
    openfuyao.com/pdGroupID: minimax-m27
    openfuyao.com/model: minimax-m2-7
  containers:
  - name: proxy-server
    image: cr.openfuyao.cn/openfuyao/proxy-server:latest
    command:
    - /bin/bash
    - -c
    ports:
    - name: proxy-port
      containerPort: 8000
    args:
    - |
      python3 k8s_proxy_server_example.py \
        --host 0.0.0.0 \
        --prefiller-label "openfuyao.com/pdRole=prefill,openfuyao.com/pdGroupID=minimax-m27" \
        --decoder-label "openfuyao.com/pdRole=decode,openfuyao.com/pdGroupID=minimax-m27" \
        --prefiller-container prefill-engine \
        --decoder-container decode-engine \
        --prefiller-port-name prefill-port \
        --decoder-port-name decode-port \
        --namespace ai-inference \
        --port 8000 \
        --discovery-interval 10
  expected:
    engine: none
    port: 8000
    why: the proxy of the group
- name: minimax-m27-decode-0
  labels:
    openfuyao.com/engine: vllm
    openfuyao.com/pdRole: decode
    openfuyao.com/model: minimax-m2-7
    openfuyao.com/pdGroupID: minimax-m27
    openfuyao.com/tpSize: '8'
    openfuyao.com/dpSize: '2'
    app.kubernetes.io/name: inference-backend
    app.kubernetes.io/instance: infernex-minimax-m27
    leaderworkerset.sigs.k8s.io/name: minimax-m27-decode
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
  containers:
  - name: decode-engine
    image: quay.io/ascend/vllm-ascend:v0.18.0
    command:
    - /bin/bash
    - -c
    ports:
    - name: decode-port
      containerPort: 8000
    args:
    - |
      set -euo pipefail
      export PHYSICAL_DEVICES=$(ls /dev/davinci* 2>/dev/null | grep -o '[0-9]\+' | sort -n | paste -sd',' - || true)
      export LD_LIBRARY_PATH="/usr/local/lib:${LD_LIBRARY_PATH:-}"
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * 1 ))
      DP_PARALLEL_FLAGS="--data-parallel-size 2 \
       --data-parallel-size-local 1 \
       --data-parallel-start-rank ${START_RANK} \
       --data-parallel-address ${LWS_LEADER_ADDRESS} \
       --data-parallel-rpc-port 12777 \
       --data-parallel-hybrid-lb"
      exec vllm serve /root/.cache/MiniMax-M2.7-w8a8-QuaRot \
        --served-model-name minimax-m2.7 \
        --trust-remote-code \
        --no-enable-prefix-caching \
        --port 8000 \
        --tensor-parallel-size 8 \
        --pipeline-parallel-size 1 \
        --max-model-len 196000 \
        --max-num-batched-tokens 128 \
        ${DP_PARALLEL_FLAGS} \
        --gpu-memory-utilization 0.96 \
        --block-size 128 \
        --kv-transfer-config '{"engine_id":"'$POD_NAME'","kv_connector":"MultiConnector","kv_connector_extra_config":{"connectors":[{"kv_buffer_device":"npu","kv_connector":"MooncakeConnectorV1","kv_connector_extra_config":{"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8},"use_ascend_direct":true},"kv_parallel_size":1,"kv_port":"20001","kv_role":"kv_consumer"},{"kv_buffer_device":"npu","kv_connector":"AscendStoreConnector","kv_connector_extra_config":{"backend":"mooncake","decode":{"dp_size":2,"tp_size":8},"lookup_rpc_port":"0","prefill":{"dp_size":2,"tp_size":8}},"kv_parallel_size":1,"kv_port":"20001","kv_role":"kv_consumer"}],"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8}},"kv_port":"20001","kv_rank":1,"kv_role":"kv_consumer"}' \
        --prefix-caching-hash-algo sha256_cbor \
        --enable-prompt-tokens-details \
        --enable-auto-tool-choice \
        --tool-call-parser minimax_m2 \
        --reasoning-parser minimax_m2 \
        --enable-expert-parallel \
        --seed 1024 \
        --quantization ascend \
        --enforce-eager \
        --max-num-seqs 16 \
        --addtional-config '{"enable_flashcomm1": true, "multistream_overlap_shared_expert": true, "fuse_qknorm_rope": false, "fuse_muls_add": true}' \
        --compilation-config '{"cudagraph_mode": "FULL_DECODE_ONLY"}'
    env:
    - name: HF_HUB_OFFLINE
      value: '0'
    - name: PYTHONHASHSEED
      value: '0'
    - name: POD_NAME
      valueFrom:
        fieldRef:
          fieldPath: metadata.name
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: LWS_LEADER_ADDRESS
      value: minimax-m27-decode-0.minimax-m27-decode.ai-inference
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    volumeMounts:
    - name: mooncake-config
      mountPath: /app
      readOnly: true
    - name: shm
      mountPath: /dev/shm
    - name: dcmi
      mountPath: /usr/local/dcmi
    - name: npusmi
      mountPath: /usr/local/bin/npu-smi
    - name: lib64
      mountPath: /usr/local/Ascend/driver/lib64
    - name: version
      mountPath: /usr/local/Ascend/driver/version.info
    - name: installinfo
      mountPath: /etc/ascend_install.info
    - name: hccnconf
      mountPath: /etc/hccn.conf
    - name: rootcache
      mountPath: /root/.cache
  volumes:
  - name: mooncake-config
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 24Gi
  - name: dcmi
    hostPath:
      path: /usr/local/dcmi
  - name: npusmi
    hostPath:
      path: /usr/local/bin/npu-smi
      type: File
  - name: lib64
    hostPath:
      path: /usr/local/Ascend/driver/lib64
  - name: version
    hostPath:
      path: /usr/local/Ascend/driver/version.info
      type: File
  - name: installinfo
    hostPath:
      path: /etc/ascend_install.info
      type: File
  - name: hccnconf
    hostPath:
      path: /etc/hccn.conf
      type: File
  - name: rootcache
    hostPath:
      path: /home/llm_cache
  expected:
    engine: vllm
    role: decode
    ranks:
    - 0
    streams: {}
    port: 8000
    proxy: minimax-m27-proxy-0
- name: minimax-m27-decode-0-1
  labels:
    openfuyao.com/engine: vllm
    openfuyao.com/pdRole: decode
    openfuyao.com/model: minimax-m2-7
    openfuyao.com/pdGroupID: minimax-m27
    openfuyao.com/tpSize: '8'
    openfuyao.com/dpSize: '2'
    app.kubernetes.io/name: inference-backend
    app.kubernetes.io/instance: infernex-minimax-m27
    leaderworkerset.sigs.k8s.io/name: minimax-m27-decode
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
  containers:
  - name: decode-engine
    image: quay.io/ascend/vllm-ascend:v0.18.0
    command:
    - /bin/bash
    - -c
    ports:
    - name: decode-port
      containerPort: 8000
    args:
    - |
      set -euo pipefail
      export PHYSICAL_DEVICES=$(ls /dev/davinci* 2>/dev/null | grep -o '[0-9]\+' | sort -n | paste -sd',' - || true)
      export LD_LIBRARY_PATH="/usr/local/lib:${LD_LIBRARY_PATH:-}"
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * 1 ))
      DP_PARALLEL_FLAGS="--data-parallel-size 2 \
       --data-parallel-size-local 1 \
       --data-parallel-start-rank ${START_RANK} \
       --data-parallel-address ${LWS_LEADER_ADDRESS} \
       --data-parallel-rpc-port 12777 \
       --data-parallel-hybrid-lb"
      exec vllm serve /root/.cache/MiniMax-M2.7-w8a8-QuaRot \
        --served-model-name minimax-m2.7 \
        --trust-remote-code \
        --no-enable-prefix-caching \
        --port 8000 \
        --tensor-parallel-size 8 \
        --pipeline-parallel-size 1 \
        --max-model-len 196000 \
        --max-num-batched-tokens 128 \
        ${DP_PARALLEL_FLAGS} \
        --gpu-memory-utilization 0.96 \
        --block-size 128 \
        --kv-transfer-config '{"engine_id":"'$POD_NAME'","kv_connector":"MultiConnector","kv_connector_extra_config":{"connectors":[{"kv_buffer_device":"npu","kv_connector":"MooncakeConnectorV1","kv_connector_extra_config":{"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8},"use_ascend_direct":true},"kv_parallel_size":1,"kv_port":"20001","kv_role":"kv_consumer"},{"kv_buffer_device":"npu","kv_connector":"AscendStoreConnector","kv_connector_extra_config":{"backend":"mooncake","decode":{"dp_size":2,"tp_size":8},"lookup_rpc_port":"0","prefill":{"dp_size":2,"tp_size":8}},"kv_parallel_size":1,"kv_port":"20001","kv_role":"kv_consumer"}],"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8}},"kv_port":"20001","kv_rank":1,"kv_role":"kv_consumer"}' \
        --prefix-caching-hash-algo sha256_cbor \
        --enable-prompt-tokens-details \
        --enable-auto-tool-choice \
        --tool-call-parser minimax_m2 \
        --reasoning-parser minimax_m2 \
        --enable-expert-parallel \
        --seed 1024 \
        --quantization ascend \
        --enforce-eager \
        --max-num-seqs 16 \
        --addtional-config '{"enable_flashcomm1": true, "multistream_overlap_shared_expert": true, "fuse_qknorm_rope": false, "fuse_muls_add": true}' \
        --compilation-config '{"cudagraph_mode": "FULL_DECODE_ONLY"}'
    env:
    - name: HF_HUB_OFFLINE
      value: '0'
    - name: PYTHONHASHSEED
      value: '0'
    - name: POD_NAME
      valueFrom:
        fieldRef:
          fieldPath: metadata.name
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: LWS_LEADER_ADDRESS
      value: minimax-m27-decode-0.minimax-m27-decode.ai-inference
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
    volumeMounts:
    - name: mooncake-config
      mountPath: /app
      readOnly: true
    - name: shm
      mountPath: /dev/shm
    - name: dcmi
      mountPath: /usr/local/dcmi
    - name: npusmi
      mountPath: /usr/local/bin/npu-smi
    - name: lib64
      mountPath: /usr/local/Ascend/driver/lib64
    - name: version
      mountPath: /usr/local/Ascend/driver/version.info
    - name: installinfo
      mountPath: /etc/ascend_install.info
    - name: hccnconf
      mountPath: /etc/hccn.conf
    - name: rootcache
      mountPath: /root/.cache
  volumes:
  - name: mooncake-config
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 24Gi
  - name: dcmi
    hostPath:
      path: /usr/local/dcmi
  - name: npusmi
    hostPath:
      path: /usr/local/bin/npu-smi
      type: File
  - name: lib64
    hostPath:
      path: /usr/local/Ascend/driver/lib64
  - name: version
    hostPath:
      path: /usr/local/Ascend/driver/version.info
      type: File
  - name: installinfo
    hostPath:
      path: /etc/ascend_install.info
      type: File
  - name: hccnconf
    hostPath:
      path: /etc/hccn.conf
      type: File
  - name: rootcache
    hostPath:
      path: /home/llm_cache
  expected:
    engine: vllm
    role: decode
    ranks:
    - 1
    streams: {}
    port: 8000
    proxy: minimax-m27-proxy-0
- name: minimax-m27-prefill-0
  labels:
    openfuyao.com/engine: vllm
    openfuyao.com/pdRole: prefill
    openfuyao.com/model: minimax-m2-7
    openfuyao.com/pdGroupID: minimax-m27
    openfuyao.com/tpSize: '8'
    openfuyao.com/dpSize: '2'
    app.kubernetes.io/name: inference-backend
    app.kubernetes.io/instance: infernex-minimax-m27
    leaderworkerset.sigs.k8s.io/name: minimax-m27-prefill
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '0'
  containers:
  - name: prefill-engine
    image: quay.io/ascend/vllm-ascend:v0.18.0
    command:
    - /bin/bash
    - -c
    ports:
    - name: prefill-port
      containerPort: 8000
    - name: zmq-pub
      containerPort: 5557
    args:
    - |
      set -euo pipefail
      export PHYSICAL_DEVICES=$(ls /dev/davinci* 2>/dev/null | grep -o '[0-9]\+' | sort -n | paste -sd',' - || true)
      export LD_LIBRARY_PATH="/usr/local/lib:${LD_LIBRARY_PATH:-}"
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * 1 ))
      DP_PARALLEL_FLAGS="--data-parallel-size 2 \
       --data-parallel-size-local 1 \
       --data-parallel-start-rank ${START_RANK} \
       --data-parallel-address ${LWS_LEADER_ADDRESS} \
       --data-parallel-rpc-port 12890 \
       --data-parallel-hybrid-lb"
      exec vllm serve /root/.cache/MiniMax-M2.7-w8a8-QuaRot \
        --served-model-name minimax-m2.7 \
        --trust-remote-code \
        --enable-prefix-caching \
        --port 8000 \
        --tensor-parallel-size 8 \
        --pipeline-parallel-size 1 \
        --max-model-len 196000 \
        --max-num-batched-tokens 8192 \
        ${DP_PARALLEL_FLAGS} \
        --gpu-memory-utilization 0.95 \
        --block-size 128 \
        --kv-events-config '{"enable_kv_cache_events": true, "publisher":"zmq", "topic":"kv-events"}' \
        --kv-transfer-config '{"engine_id":"'$POD_NAME'","kv_connector":"MultiConnector","kv_connector_extra_config":{"connectors":[{"kv_buffer_device":"npu","kv_connector":"MooncakeConnectorV1","kv_connector_extra_config":{"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8},"use_ascend_direct":true},"kv_parallel_size":1,"kv_port":"20000","kv_role":"kv_producer"},{"kv_buffer_device":"npu","kv_connector":"AscendStoreConnector","kv_connector_extra_config":{"backend":"mooncake","decode":{"dp_size":2,"tp_size":8},"lookup_rpc_port":"0","prefill":{"dp_size":2,"tp_size":8}},"kv_parallel_size":1,"kv_port":"20000","kv_role":"kv_producer"}],"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8}},"kv_port":"20000","kv_rank":0,"kv_role":"kv_producer"}' \
        --prefix-caching-hash-algo sha256_cbor \
        --enable-prompt-tokens-details \
        --enable-auto-tool-choice \
        --tool-call-parser minimax_m2 \
        --reasoning-parser minimax_m2 \
        --enable-expert-parallel \
        --seed 1024 \
        --quantization ascend \
        --enforce-eager \
        --max-num-seqs 16 \
        --addtional-config '{"enable_flashcomm1": true, "multistream_overlap_shared_expert": true, "fuse_qknorm_rope": false, "fuse_muls_add": true}'
    env:
    - name: HF_HUB_OFFLINE
      value: '0'
    - name: PYTHONHASHSEED
      value: '0'
    - name: POD_NAME
      valueFrom:
        fieldRef:
          fieldPath: metadata.name
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: LWS_LEADER_ADDRESS
      value: minimax-m27-prefill-0.minimax-m27-prefill.ai-inference
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '0'
    volumeMounts:
    - name: mooncake-config
      mountPath: /app
      readOnly: true
    - name: shm
      mountPath: /dev/shm
    - name: dcmi
      mountPath: /usr/local/dcmi
    - name: npusmi
      mountPath: /usr/local/bin/npu-smi
    - name: lib64
      mountPath: /usr/local/Ascend/driver/lib64
    - name: version
      mountPath: /usr/local/Ascend/driver/version.info
    - name: installinfo
      mountPath: /etc/ascend_install.info
    - name: hccnconf
      mountPath: /etc/hccn.conf
    - name: rootcache
      mountPath: /root/.cache
  volumes:
  - name: mooncake-config
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 24Gi
  - name: dcmi
    hostPath:
      path: /usr/local/dcmi
  - name: npusmi
    hostPath:
      path: /usr/local/bin/npu-smi
      type: File
  - name: lib64
    hostPath:
      path: /usr/local/Ascend/driver/lib64
  - name: version
    hostPath:
      path: /usr/local/Ascend/driver/version.info
      type: File
  - name: installinfo
    hostPath:
      path: /etc/ascend_install.info
      type: File
  - name: hccnconf
    hostPath:
      path: /etc/hccn.conf
      type: File
  - name: rootcache
    hostPath:
      path: /home/llm_cache
  expected:
    engine: vllm
    role: prefill
    ranks:
    - 0
    streams:
      0: 5557
    port: 8000
    proxy: minimax-m27-proxy-0
- name: minimax-m27-prefill-0-1
  labels:
    openfuyao.com/engine: vllm
    openfuyao.com/pdRole: prefill
    openfuyao.com/model: minimax-m2-7
    openfuyao.com/pdGroupID: minimax-m27
    openfuyao.com/tpSize: '8'
    openfuyao.com/dpSize: '2'
    app.kubernetes.io/name: inference-backend
    app.kubernetes.io/instance: infernex-minimax-m27
    leaderworkerset.sigs.k8s.io/name: minimax-m27-prefill
    leaderworkerset.sigs.k8s.io/group-index: '0'
    leaderworkerset.sigs.k8s.io/worker-index: '1'
  containers:
  - name: prefill-engine
    image: quay.io/ascend/vllm-ascend:v0.18.0
    command:
    - /bin/bash
    - -c
    ports:
    - name: prefill-port
      containerPort: 8000
    - name: zmq-pub
      containerPort: 5557
    args:
    - |
      set -euo pipefail
      export PHYSICAL_DEVICES=$(ls /dev/davinci* 2>/dev/null | grep -o '[0-9]\+' | sort -n | paste -sd',' - || true)
      export LD_LIBRARY_PATH="/usr/local/lib:${LD_LIBRARY_PATH:-}"
      START_RANK=$(( ${LWS_WORKER_INDEX:-0} * 1 ))
      DP_PARALLEL_FLAGS="--data-parallel-size 2 \
       --data-parallel-size-local 1 \
       --data-parallel-start-rank ${START_RANK} \
       --data-parallel-address ${LWS_LEADER_ADDRESS} \
       --data-parallel-rpc-port 12890 \
       --data-parallel-hybrid-lb"
      exec vllm serve /root/.cache/MiniMax-M2.7-w8a8-QuaRot \
        --served-model-name minimax-m2.7 \
        --trust-remote-code \
        --enable-prefix-caching \
        --port 8000 \
        --tensor-parallel-size 8 \
        --pipeline-parallel-size 1 \
        --max-model-len 196000 \
        --max-num-batched-tokens 8192 \
        ${DP_PARALLEL_FLAGS} \
        --gpu-memory-utilization 0.95 \
        --block-size 128 \
        --kv-events-config '{"enable_kv_cache_events": true, "publisher":"zmq", "topic":"kv-events"}' \
        --kv-transfer-config '{"engine_id":"'$POD_NAME'","kv_connector":"MultiConnector","kv_connector_extra_config":{"connectors":[{"kv_buffer_device":"npu","kv_connector":"MooncakeConnectorV1","kv_connector_extra_config":{"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8},"use_ascend_direct":true},"kv_parallel_size":1,"kv_port":"20000","kv_role":"kv_producer"},{"kv_buffer_device":"npu","kv_connector":"AscendStoreConnector","kv_connector_extra_config":{"backend":"mooncake","decode":{"dp_size":2,"tp_size":8},"lookup_rpc_port":"0","prefill":{"dp_size":2,"tp_size":8}},"kv_parallel_size":1,"kv_port":"20000","kv_role":"kv_producer"}],"decode":{"dp_size":2,"tp_size":8},"prefill":{"dp_size":2,"tp_size":8}},"kv_port":"20000","kv_rank":0,"kv_role":"kv_producer"}' \
        --prefix-caching-hash-algo sha256_cbor \
        --enable-prompt-tokens-details \
        --enable-auto-tool-choice \
        --tool-call-parser minimax_m2 \
        --reasoning-parser minimax_m2 \
        --enable-expert-parallel \
        --seed 1024 \
        --quantization ascend \
        --enforce-eager \
        --max-num-seqs 16 \
        --addtional-config '{"enable_flashcomm1": true, "multistream_overlap_shared_expert": true, "fuse_qknorm_rope": false, "fuse_muls_add": true}'
    env:
    - name: HF_HUB_OFFLINE
      value: '0'
    - name: PYTHONHASHSEED
      value: '0'
    - name: POD_NAME
      valueFrom:
        fieldRef:
          fieldPath: metadata.name
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: LWS_LEADER_ADDRESS
      value: minimax-m27-prefill-0.minimax-m27-prefill.ai-inference
    - name: LWS_GROUP_SIZE
      value: '2'
    - name: LWS_WORKER_INDEX
      value: '1'
    volumeMounts:
    - name: mooncake-config
      mountPath: /app
      readOnly: true
    - name: shm
      mountPath: /dev/shm
    - name: dcmi
      mountPath: /usr/local/dcmi
    - name: npusmi
      mountPath: /usr/local/bin/npu-smi
    - name: lib64
      mountPath: /usr/local/Ascend/driver/lib64
    - name: version
      mountPath: /usr/local/Ascend/driver/version.info
    - name: installinfo
      mountPath: /etc/ascend_install.info
    - name: hccnconf
      mountPath: /etc/hccn.conf
    - name: rootcache
      mountPath: /root/.cache
  volumes:
  - name: mooncake-config
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 24Gi
  - name: dcmi
    hostPath:
      path: /usr/local/dcmi
  - name: npusmi
    hostPath:
      path: /usr/local/bin/npu-smi
      type: File
  - name: lib64
    hostPath:
      path: /usr/local/Ascend/driver/lib64
  - name: version
    hostPath:
      path: /usr/local/Ascend/driver/version.info
      type: File
  - name: installinfo
    hostPath:
      path: /etc/ascend_install.info
      type: File
  - name: hccnconf
    hostPath:
      path: /etc/hccn.conf
      type: File
  - name: rootcache
    hostPath:
      path: /home/llm_cache
  expected:
    engine: vllm
    role: prefill
    ranks:
    - 1
    streams:
      1: 5558
    port: 8000
    proxy: minimax-m27-proxy-0
