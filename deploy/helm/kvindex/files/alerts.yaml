# Alert rules. Each links to its entry in docs/runbook.md. testing/e2e/test_monitoring.py tests them.
# The names of Prometheus jobs must contain kvindex. Those of routers must end in -router, those of pickers in -picker,
# and those of nodes in neither.
groups:
  - name: kvindex availability
    rules:
      - alert: KvindexNodeDown
        expr: 'up{job=~".*kvindex.*", job!~".*-(picker|router)"} == 0'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "A cluster of three nodes tolerates the loss of one. After the loss of two, no change can be committed."
          runbook_url: docs/runbook.md#kvindexnodedown
      - alert: KvindexAllDown
        expr: 'sum by (namespace, job) (up{job=~".*kvindex.*", job!~".*-(picker|router)"}) == 0'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ $labels.job }} can be scraped"
          description: "Routers route without the index until a node is back."
          runbook_url: docs/runbook.md#kvindexalldown
      - alert: KvindexCallsFail
        expr: |
          sum by (namespace, job) (rate(kvindex_api_calls_total{code=~"internal|unavailable", method!~"readyz|healthz|metrics"}[5m]))
            / sum by (namespace, job) (rate(kvindex_api_calls_total{method!~"readyz|healthz|metrics"}[5m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of calls fail"
          description: "The codes internal and unavailable are errors of kvindex, not of its callers."
          runbook_url: docs/runbook.md#kvindexcallsfail
      - alert: KvindexCallsRefused
        expr: |
          sum by (namespace, job) (rate(kvindex_api_calls_total{code="resource_exhausted", method!~"readyz|healthz|metrics"}[5m]))
            / sum by (namespace, job) (rate(kvindex_api_calls_total{method!~"readyz|healthz|metrics"}[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of calls are rejected because of a limit"
          description: "Callers exceed their rate limits, or send more queries than the nodes can answer in time."
          runbook_url: docs/runbook.md#kvindexcallsrefused
      - alert: KvindexMatchSlow
        expr: 'histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(kvindex_api_call_seconds_bucket{method=~"match|schedule"}[5m]))) > 0.01'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Match takes {{ $value | humanizeDuration }} at {{ $labels.instance }} (p99)"
          description: "By default, clients stop waiting after 20 to 500 ms and route without the index."
          runbook_url: docs/runbook.md#kvindexmatchslow
      - alert: KvindexConnectionsRefused
        expr: 'sum by (namespace, job, instance, listener) (rate(kvindex_connections_refused_total[5m])) > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses connections on its {{ $labels.listener }} port"
          description: "The limit max_connections is reached."
          runbook_url: docs/runbook.md#kvindexconnectionsrefused
      - alert: KvindexRestarts
        expr: 'resets(process_cpu_seconds_total{job=~".*kvindex.*"}[30m]) > 2'
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} started {{ $value }} times within half an hour"
          description: "The process exits or is killed repeatedly."
          runbook_url: docs/runbook.md#kvindexrestarts
      - alert: KvindexFileDescriptorsLow
        expr: 'process_open_fds{job=~".*kvindex.*"} / process_max_fds > 0.8'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: "With none left, the node cannot accept connections."
          runbook_url: docs/runbook.md#kvindexfiledescriptorslow
      - alert: KvindexStreamsUnfollowed
        expr: 'kvindex_streams_unfollowed > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not follow {{ $value }} event streams"
          description: "The node's limit of open files is too low for the registered workers."
          runbook_url: docs/runbook.md#kvindexstreamsunfollowed
  - name: kvindex engines
    rules:
      - alert: KvindexStreamsSuspect
        expr: |
          sum by (namespace, job, instance) (kvindex_stream_state{state="suspect"})
            / sum by (namespace, job, instance) (kvindex_stream_state) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the streams at {{ $labels.instance }} are suspect"
          description: "Matches for these engines may be too long or too short."
          runbook_url: docs/runbook.md#kvindexstreamssuspect
      - alert: KvindexBlocksUnplaced
        expr: 'max by (namespace, job) (kvindex_ingest_unplaced_streams) > 0'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Most device blocks of {{ $value }} streams have an unknown prefix, and match nothing"
          description: "The index has probably missed events that it cannot recover. Start vLLM with a fixed hash seed, and register it."
          runbook_url: docs/runbook.md#kvindexblocksunplaced
      - alert: KvindexStreamLags
        expr: 'max by (namespace, job, worker, dp_rank) (kvindex_stream_lag_ms) > 5000'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.worker }}/{{ $labels.dp_rank }} is {{ $value }} ms behind"
          description: "The engine published batches that are not applied yet."
          runbook_url: docs/runbook.md#kvindexstreamlags
      - alert: KvindexEngineWithoutEvents
        expr: |
          min by (namespace, job, worker, dp_rank) (kvindex_stream_state{state="pending"}) == 1
            unless on (namespace, job) max by (namespace, job) (kvindex_discovery_active) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.worker }}/{{ $labels.dp_rank }} has published no event for 30 minutes"
          description: "The engine is loading, idle since its start, or does not publish KV events."
          runbook_url: docs/runbook.md#kvindexenginewithoutevents
      - alert: KvindexGapsUnfilled
        expr: 'sum by (namespace, job) (increase(kvindex_ingest_gaps_total[10m])) > 0'
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} gaps in event streams could not be filled"
          description: "The affected blocks are removed or marked suspect, depending on gap_policy."
          runbook_url: docs/runbook.md#kvindexgapsunfilled
      - alert: KvindexReplaysFail
        expr: 'sum by (namespace, job) (increase(kvindex_ingest_replays_failed_total[10m])) > 3'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} replays failed"
          description: "Lost batches cannot be requested again from the engines."
          runbook_url: docs/runbook.md#kvindexreplaysfail
      - alert: KvindexEventsUnreadable
        expr: |
          sum by (namespace, job) (rate(kvindex_ingest_decode_errors_total[10m]))
            + sum by (namespace, job) (rate(kvindex_ingest_bad_frames_total[10m]))
            + sum by (namespace, job) (rate(kvindex_ingest_events_skipped_total[10m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Events of engines cannot be decoded"
          description: "These events are skipped, so matches can be too short."
          runbook_url: docs/runbook.md#kvindexeventsunreadable
      - alert: KvindexUnexpectedPublisher
        expr: |
          sum by (namespace, job) (increase(kvindex_ingest_extra_publishers_total[15m]))
            + sum by (namespace, job) (increase(kvindex_ingest_batches_of_another_rank_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Events of one engine arrive on the stream of another"
          description: "Two publishers use one endpoint, or the ports of data-parallel ranks are swapped."
          runbook_url: docs/runbook.md#kvindexunexpectedpublisher
      - alert: KvindexHashesDiffer
        expr: 'max by (namespace, job) (kvindex_ingest_hash_checks{state="differs"}) > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The block hashes of {{ $value }} streams differ from their registered hash profile"
          description: "Queries by engine hashes do not find the blocks of these engines."
          runbook_url: docs/runbook.md#kvindexhashesdiffer
      - alert: KvindexPromptMismatch
        expr: |
          (sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total{result="prompt_mismatch"}[15m])) >= 5)
            / sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total[15m])) >= 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Router and engines of {{ $labels.model }} see different prompts in {{ $value | humanizePercentage }} of the requests"
          description: "The router's matches are too short. Its chat template, tokenizer, salt or adapter differs from the engine's."
          runbook_url: docs/runbook.md#kvindexpromptmismatch
      - alert: KvindexServedPromptsMissing
        expr: |
          (sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total{result="stale_stream"}[15m])) >= 5)
            / sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total[15m])) >= 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The index lacks the events of {{ $value | humanizePercentage }} of the requests to {{ $labels.model }}"
          description: "Engines serve prompts, but their streams deliver no events for them."
          runbook_url: docs/runbook.md#kvindexservedpromptsmissing
      - alert: KvindexPullsFail
        expr: |
          (sum by (namespace, job, tenant, model) (increase(kvindex_schedule_pulls_total{outcome=~"failed|slow"}[15m])) >= 5)
            / sum by (namespace, job, tenant, model) (increase(kvindex_schedule_pulls_total{outcome!="unknown"}[15m])) >= 0.2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the pulls between the engines of {{ $labels.model }} fail or are slow"
          description: "No request fails, but their first tokens come later. The engines may not reach each other's peer tiers."
          runbook_url: docs/runbook.md#kvindexpullsfail
      - alert: KvindexWorkerCountDropped
        expr: |
          max by (namespace, job) (kvindex_index_workers)
            < 0.5 * max by (namespace, job) (max_over_time(kvindex_index_workers[30m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The number of workers fell to {{ $value }}, less than half of the previous number"
          description: "The fleet was scaled in, or discovery no longer finds the engines."
          runbook_url: docs/runbook.md#kvindexworkercountdropped
      - alert: KvindexDiscoveryProblem
        expr: 'max by (namespace, job, condition) (kvindex_discovery_condition) == 1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Discovery reports the condition {{ $labels.condition }}"
          description: "Registered workers are kept. New engines are not registered."
          runbook_url: docs/runbook.md#kvindexdiscoveryproblem
      - alert: KvindexReadyEngineWithoutEvents
        expr: 'sum by (namespace, job) (kvindex_discovery_engines{state="silent"}) > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} engines are ready but have published no events"
          description: "Check that KV events are enabled and that the nodes can reach the engines' ports."
          runbook_url: docs/runbook.md#kvindexreadyenginewithoutevents
      - alert: KvindexDecodeEnginePublishes
        expr: 'sum by (namespace, job) (kvindex_discovery_engines{state="emitting_decode"}) > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} decode engines publish KV events"
          description: "Their prefix cache is on, so routers may choose them for a prefix."
          runbook_url: docs/runbook.md#kvindexdecodeenginepublishes
      - alert: KvindexDiscoveryInactive
        expr: 'max by (namespace, job) (kvindex_discovery_active) == 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No node runs discovery"
          description: "Discovery runs on the leader of shard 0, and this shard has no leader."
          runbook_url: docs/runbook.md#kvindexdiscoveryinactive
  - name: kvindex index
    rules:
      - alert: KvindexIndexSizesDiffer
        expr: |
          max by (namespace, job) (kvindex_index_entries) - min by (namespace, job) (kvindex_index_entries)
            > 0.2 * max by (namespace, job) (kvindex_index_entries) > 1000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The nodes' indexes differ in size: a node is behind or disconnected"
          description: "The field freshness in match answers shows the age of a node's data."
          runbook_url: docs/runbook.md#kvindexindexsizesdiffer
      - alert: KvindexEvicting
        expr: 'max by (namespace, job) (rate(kvindex_index_effects_total{effect="evicted"}[15m])) > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Blocks are evicted to keep the index below its cap"
          description: "Matches for evicted blocks are too short."
          runbook_url: docs/runbook.md#kvindexevicting
      - alert: KvindexBlocksRefused
        expr: 'max by (namespace, job) (rate(kvindex_index_effects_total{effect="refused"}[15m])) > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "New blocks are refused, so matches are too short"
          description: "An engine exceeds a fixed limit of the index."
          runbook_url: docs/runbook.md#kvindexblocksrefused
      - alert: KvindexWatchersLoseChanges
        expr: 'sum by (namespace, job) (increase(kvindex_watch_dropped_events_total[10m])) > 0'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Watchers lost {{ $value | humanize }} changes"
          description: "The watchers read more slowly than changes occur."
          runbook_url: docs/runbook.md#kvindexwatcherslosechanges
  - name: kvindex cluster
    rules:
      - alert: KvindexShardWithoutLeader
        expr: 'max by (namespace, job, shard) (kvindex_shard_has_leader) == 0'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Shard {{ $labels.shard }} has no leader"
          description: "Changes for its workers cannot be committed, and local answers become outdated. After 30 s, dialects answer without matches."
          runbook_url: docs/runbook.md#kvindexshardwithoutleader
      - alert: KvindexAnswersOld
        expr: 'max by (namespace, job, instance) (kvindex_shard_age_ms) > 10000'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Local answers of {{ $labels.instance }} are {{ $value | humanize }} ms out of date"
          description: "The node is disconnected from its peers or overloaded. After 30 s, its dialects answer without matches."
          runbook_url: docs/runbook.md#kvindexanswersold
      - alert: KvindexNodesDiverged
        expr: 'max by (namespace, job, shard) (kvindex_shard_diverged) == 1'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Nodes hold different data of shard {{ $labels.shard }}"
          description: "Nodes that applied the same entries have different digests, and have not repaired this yet."
          runbook_url: docs/runbook.md#kvindexnodesdiverged
      - alert: KvindexShardCopied
        expr: 'increase(kvindex_shard_copies_total[30m]) > 0'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} differed from the other nodes and copied a shard"
          description: "The node repairs itself, but the cause is a bug."
          runbook_url: docs/runbook.md#kvindexshardcopied
      - alert: KvindexFrequentElections
        expr: 'max by (namespace, job) (sum by (namespace, job, shard) (changes(kvindex_shard_term[15m]))) > 15'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A shard changes its leader repeatedly"
          description: "Heartbeats arrive late: nodes are overloaded, or the network between them is slow."
          runbook_url: docs/runbook.md#kvindexfrequentelections
      - alert: KvindexProposalsFail
        expr: 'sum by (namespace, job) (increase(kvindex_proposals_failed_total[10m])) > 10'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} proposals failed within ten minutes"
          description: "Changes wait for a leader or a majority."
          runbook_url: docs/runbook.md#kvindexproposalsfail
      - alert: KvindexVotersMissing
        expr: 'max by (namespace, job) (kvindex_cluster_nodes{vote="yes"}) < max by (namespace, job) (kvindex_cluster_size)'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value }} nodes are voters, fewer than cluster.size"
          description: "If another node fails, the cluster may lose its majority."
          runbook_url: docs/runbook.md#kvindexvotersmissing
      - alert: KvindexLogSlow
        expr: 'histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(kvindex_log_commit_seconds_bucket[5m]))) > 0.25'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Log commits at {{ $labels.instance }} take {{ $value | humanizeDuration }} (p99)"
          description: "The disk is slow and delays all shards that this node leads."
          runbook_url: docs/runbook.md#kvindexlogslow
      - alert: KvindexDiskFails
        expr: 'kvindex_data_dir_fault == 1'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write to its data directory ({{ $labels.fault }})"
          description: "The node is not ready and stores nothing. A single node accepts no changes."
          runbook_url: docs/runbook.md#kvindexdiskfails
      - alert: KvindexDiskFills
        expr: 'kvindex_data_dir_free_bytes / kvindex_data_dir_total_bytes < 0.1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the data disk of {{ $labels.instance }} is free"
          description: "The node stops at the first failed write."
          runbook_url: docs/runbook.md#kvindexdiskfills
  - name: kvindex security and settings
    rules:
      - alert: KvindexCertificateExpires
        expr: 'min by (namespace, job, instance, listener) (kvindex_tls_certificate_expiry_seconds) - time() < 7 * 86400'
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The certificate of the {{ $labels.listener }} port at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "After that, TLS connections to this port fail."
          runbook_url: docs/runbook.md#kvindexcertificateexpires
      - alert: KvindexCertificateRefused
        expr: 'sum by (namespace, job, instance, listener) (increase(kvindex_tls_reloads_total{result="refused"}[15m])) > 0'
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejected its new certificate for the {{ $labels.listener }} port"
          description: "It uses the previous certificate until that expires."
          runbook_url: docs/runbook.md#kvindexcertificaterefused
      - alert: KvindexPeerUnreachable
        expr: 'max by (namespace, job, instance, peer) (kvindex_degrade_state_current) == 2'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}"
          description: "Calls to this peer fail or time out."
          runbook_url: docs/runbook.md#kvindexpeerunreachable
      - alert: KvindexConfigRefused
        expr: 'sum by (namespace, job, instance) (increase(kvindex_config_reloads_total{result="refused"}[15m])) > 0'
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejected its changed configuration"
          description: "The node continues with the previous configuration."
          runbook_url: docs/runbook.md#kvindexconfigrefused
      - alert: KvindexRestartRequired
        expr: 'max by (namespace, job, instance) (kvindex_config_waiting_keys) > 0'
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "{{ $value }} changed settings at {{ $labels.instance }} need a restart"
          description: "The node still uses their previous values."
          runbook_url: docs/runbook.md#kvindexrestartrequired
      - alert: KvindexStaticWorkersNotApplied
        expr: 'sum by (namespace, job, instance) (kvindex_workers_waiting) > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} static workers at {{ $labels.instance }} differ from the configuration file"
          description: "Registering, removing or subscribing to them failed and is retried."
          runbook_url: docs/runbook.md#kvindexstaticworkersnotapplied
      - alert: KvindexAccessFileRefused
        expr: 'sum by (namespace, job, instance) (increase(kvindex_access_reloads_total{result="refused"}[15m])) > 0'
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejected its changed access file"
          description: "The node continues with the previous file. Added and removed tokens have no effect yet."
          runbook_url: docs/runbook.md#kvindexaccessfilerefused
      - alert: KvindexUnauthenticatedCalls
        expr: 'sum by (namespace, job) (rate(kvindex_api_refused_total{reason="unauthenticated"}[5m])) > 1'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} calls per second have no valid token"
          description: "A router uses an old token, or an unauthorized client tries to connect."
          runbook_url: docs/runbook.md#kvindexunauthenticatedcalls
      - alert: KvindexClaimsRejected
        expr: |
          sum by (namespace, job, model, reason) (rate(kvindex_schedule_rejected_claims_total[5m]))
            > on (namespace, job, model) group_left () 0.1 + 0.1 * sum by (namespace, job, model) (rate(kvindex_schedule_requests_total[5m]))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'A router reports requests for {{ $labels.model }} that the scheduler does not believe: {{ $value | printf "%.2f" }} per second, {{ $labels.reason }}'
          description: "A caller reports requests that its engines do not have, or too many. Choices may be worse."
          runbook_url: docs/runbook.md#kvindexclaimsrejected
  # Each rule covers routers and pickers. rate() drops the names of their series, but the label instance tells them apart.
  - name: kvindex requests
    rules:
      - alert: KvindexRequestsFail
        expr: |
          (sum by (namespace, job, model) (
            increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other", end="engine_failed"}[5m])
              or increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other", end="refused", status=~"5.."}[5m])
          ) >= 5)
            / sum by (namespace, job, model) (increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other"}[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.model }} fail"
          description: "Clients get errors that their requests have not caused."
          runbook_url: docs/runbook.md#kvindexrequestsfail
      - alert: KvindexRequestsWaitLong
        expr: |
          sum by (namespace, job, tenant, model) (rate(kvindex_schedule_queue_seconds_sum[5m]))
            / sum by (namespace, job, tenant, model) (rate(kvindex_schedule_queue_seconds_count[5m])) > 10
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Requests to {{ $labels.model }} wait {{ $value | humanizeDuration }} on average"
          description: "The engines cannot keep up, so requests wait in the queue."
          runbook_url: docs/runbook.md#kvindexrequestswaitlong
      - alert: KvindexNoEngineAvailable
        expr: |
          {__name__=~"kvindex_picker_available_endpoints|kvindex_router_available_endpoints"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no available engine"
          description: "No engine is ready, or all are ejected, asleep or drained."
          runbook_url: docs/runbook.md#kvindexnoengineavailable
      - alert: KvindexRequestsRefused
        expr: |
          sum by (namespace, job, reason) (rate({__name__=~"kvindex_picker_refused_total|kvindex_router_refused_total", reason=~"no_endpoints|empty_subset|gateway_mode|gateway_message|memory_full"}[5m]))
            > on (namespace, job) group_left () 0.01 * sum by (namespace, job) (rate({__name__=~"kvindex_picker_pick_duration_seconds_count|kvindex_router_pick_duration_seconds_count"}[5m]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} refuses or ends {{ $value | humanize }} requests per second: {{ $labels.reason }}"
          description: "Clients get errors for valid requests."
          runbook_url: docs/runbook.md#kvindexrequestsrefused
      - alert: KvindexEnginesFailing
        expr: |
          max by (namespace, job, engine) ({__name__=~"kvindex_picker_failing_engine|kvindex_router_failing_engine"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The engine {{ $labels.engine }} fails, hangs or is unreachable"
          description: "{{ $labels.job }} has ejected it. The other engines get its requests."
          runbook_url: docs/runbook.md#kvindexenginesfailing
      - alert: KvindexEngineRejectsRequests
        expr: |
          (sum by (namespace, job, engine) (increase({__name__=~"kvindex_picker_engine_attempts_total|kvindex_router_engine_attempts_total", result="rejected"}[5m])) >= 5)
            / sum by (namespace, job, engine) (increase({__name__=~"kvindex_picker_engine_attempts_total|kvindex_router_engine_attempts_total"}[5m])) > 0.2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The engine {{ $labels.engine }} rejects {{ $value | humanizePercentage }} of its requests"
          description: "It answers with a status such as 400 or 401. If only this engine does, it has another API key or other flags."
          runbook_url: docs/runbook.md#kvindexenginerejectsrequests
      - alert: KvindexPicksBlind
        expr: |
          sum by (namespace, job) (rate({__name__=~"kvindex_picker_blind_total|kvindex_router_blind_total", reason!~"multimodal|too_large|hidden_identity|stored_prompt|not_indexed|no_render_route"}[5m]))
            / sum by (namespace, job) (rate({__name__=~"kvindex_picker_pick_duration_seconds_count|kvindex_router_pick_duration_seconds_count"}[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the picks are blind"
          description: "Token ids or matches are missing, so requests miss cached prefixes."
          runbook_url: docs/runbook.md#kvindexpicksblind
      # Engines may lack these flags on purpose, so this alert only informs.
      - alert: KvindexEnginesNotIndexed
        expr: |
          sum by (namespace, job) (rate({__name__=~"kvindex_picker_blind_total|kvindex_router_blind_total", reason=~"not_indexed|no_render_route"}[5m]))
            / sum by (namespace, job) (rate({__name__=~"kvindex_picker_pick_duration_seconds_count|kvindex_router_pick_duration_seconds_count"}[5m])) > 0.1
        for: 10m
        labels:
          severity: info
        annotations:
          summary: "{{ $value | humanizePercentage }} of the picks are made without the index"
          description: "The engines publish no KV events, or cannot render these requests. Requests succeed, but may miss cached prefixes."
          runbook_url: docs/runbook.md#kvindexenginesnotindexed
      # Only for pickers, because a router forwards its requests itself.
      - alert: KvindexPicksIgnored
        expr: |
          sum by (namespace, job) (rate(kvindex_picker_served_total{by="other"}[5m]))
            / sum by (namespace, job) (rate(kvindex_picker_served_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The gateway ignores {{ $value | humanizePercentage }} of the picks"
          description: "Other endpoints than the picked ones serve these requests."
          runbook_url: docs/runbook.md#kvindexpicksignored
      - alert: KvindexRouterOrPickerDown
        expr: |
          up{job=~".*kvindex.*-(picker|router)"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot be scraped"
          description: "The other replicas get its requests, if there are any."
          runbook_url: docs/runbook.md#kvindexrouterorpickerdown
      # Deleted pods have no series, so the rule remembers the job for an hour.
      - alert: KvindexAllRoutersOrPickersDown
        expr: |
          count by (namespace, job) (last_over_time(up{job=~".*kvindex.*-(picker|router)"}[1h]))
            unless sum by (namespace, job) (up{job=~".*kvindex.*-(picker|router)"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No replica of {{ $labels.job }} can be scraped"
          description: "Without a router all requests fail. Without a picker they fail too, unless the gateway is set to FailOpen."
          runbook_url: docs/runbook.md#kvindexallroutersorpickersdown
