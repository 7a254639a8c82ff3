# Alert rules for symptoms that need a person. If several signals show one symptom, the label `cause` names the signal.
# Each links to its entry in docs/operate/runbook.md. testing/e2e/test_monitoring.py tests them.
# The names of Prometheus jobs must contain kvindex. Those of routers must end in -router, those of pickers in -picker,
# and those of nodes in neither.
#
# An alert for each cause would make one fault raise several. A signal that only precedes another alert, or loses
# nothing, has no alert of its own:
# - Few free file descriptors: KvindexCallsRefused and KvindexMatchesUnreliable fire once they run out.
# - Failed replays: KvindexBlocksLost fires once a batch is lost.
# - Indexes of different sizes: KvindexAnswersOld or KvindexNodesDiverged.
# - Failed proposals: KvindexShardWithoutLeader or KvindexMatchesUnreliable, if retries do not help.
# - A slow log: KvindexMatchesUnreliable or KvindexDiskFails, if events wait.
# - A decode engine that publishes events loses nothing. A watcher that loses changes learns that from its own stream.
# - The log reports a setting that needs a restart, and a caller's false claims. `doctor` reports unindexed engines.
groups:
  - name: kvindex index
    rules:
      - alert: KvindexInstanceDown
        expr: |
          label_replace(
            up{job=~".*kvindex.*"} == 0,
            "cause", "not_scraped", "", ""
          )
          or label_replace(
            resets(process_cpu_seconds_total{job=~".*kvindex.*"}[30m]) > 2,
            "cause", "restarts", "", ""
          )
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is down or keeps restarting: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexinstancedown
      # Deleted pods have no series, so the rule remembers the job for an hour.
      - alert: KvindexAllDown
        expr: |
          count by (namespace, job) (last_over_time(up{job=~".*kvindex.*"}[1h]))
            unless sum by (namespace, job) (up{job=~".*kvindex.*"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No instance of {{ $labels.job }} can be scraped"
          runbook_url: docs/operate/runbook.md#kvindexalldown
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
          runbook_url: docs/operate/runbook.md#kvindexcallsfail
      - alert: KvindexCallsRefused
        expr: |
          label_replace(
            sum by (namespace, job) (rate(kvindex_api_calls_total{code=~"resource_exhausted|deadline_exceeded|cancelled", method!~"readyz|healthz|metrics|poll_decisions"}[5m]))
              / sum by (namespace, job) (rate(kvindex_api_calls_total{method!~"readyz|healthz|metrics"}[5m])) > 0.05,
            "cause", "limit", "", ""
          )
          or label_replace(
            sum by (namespace, job, instance, listener) (rate(kvindex_connections_refused_total[5m])) > 0,
            "cause", "connections", "", ""
          )
          or label_replace(
            sum by (namespace, job) (rate(kvindex_api_calls_total{code=~"unauthenticated|permission_denied", method!~"readyz|healthz|metrics"}[5m]))
              / sum by (namespace, job) (rate(kvindex_api_calls_total{method!~"readyz|healthz|metrics"}[5m])) > 0.05
              or max by (namespace, job) (kvindex_self_check_finding{cause="queries_refused", level="alarm"}),
            "cause", "token", "", ""
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Nodes refuse their clients: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexcallsrefused
      - alert: KvindexMatchSlow
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(kvindex_api_call_seconds_bucket{method=~"match|schedule"}[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Match takes {{ $value | humanizeDuration }} at {{ $labels.instance }} (p99)"
          description: "Routers then go without matches: that of SGLang after 100 ms, and the clients of kvindex after 20 to 500 ms, by prompt length."
          runbook_url: docs/operate/runbook.md#kvindexmatchslow
      - alert: KvindexEnginesMissing
        expr: |
          label_replace(
            max by (namespace, job) (kvindex_index_workers) == 0
              and on (namespace, job) (
                kvindex_self_check_finding{cause="unknown_model"} == 1
                or rate(kvindex_api_calls_total{method="schedule"}[5m]) > 0
              ),
            "cause", "no_workers", "", ""
          )
          or label_replace(
            max by (namespace, job, condition) (kvindex_discovery_condition) == 1,
            "cause", "discovery_condition", "", ""
          )
          or label_replace(
            max by (namespace, job) (kvindex_discovery_active) == 0,
            "cause", "discovery_inactive", "", ""
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The list of workers may lack engines: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexenginesmissing
      - alert: KvindexEventsMissing
        expr: |
          label_replace(
            min by (namespace, job, worker, dp_rank) (kvindex_stream_state{state="pending"}) == 1
              unless on (namespace, job, worker, dp_rank) kvindex_stream_silence_expected == 1
              unless on (namespace, job) max by (namespace, job) (kvindex_discovery_active) == 1,
            "cause", "pending", "", ""
          )
          or label_replace(
            sum by (namespace, job) (kvindex_discovery_engines{state="silent"}) > 0,
            "cause", "silent_pod", "", ""
          )
          or label_replace(
            sum by (namespace, job, instance) (kvindex_workers_waiting) > 0,
            "cause", "static_workers", "", ""
          )
          or label_replace(
            min by (namespace, job, worker, dp_rank) (kvindex_stream_state{state="suspect"}) == 1,
            "cause", "suspect", "", ""
          )
          or label_replace(
            max by (namespace, job, tenant, model) (kvindex_self_check_finding{cause="events_stalled"}) == 1,
            "cause", "events_stalled", "", ""
          )
          or label_replace(
            max by (namespace, job, tenant, model) (kvindex_self_check_finding{cause="events_stopped"}) == 1,
            "cause", "events_stopped", "", ""
          )
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The events of some engines do not arrive: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexeventsmissing
      - alert: KvindexMatchesUnreliable
        expr: |
          label_replace(
            sum by (namespace, job, instance) (kvindex_stream_state{state="suspect"})
              / sum by (namespace, job, instance) (kvindex_stream_state) > 0.1,
            "cause", "suspect", "", ""
          )
          or label_replace(
            max by (namespace, job, worker, dp_rank) (kvindex_stream_lag_ms) > 5000,
            "cause", "lag", "", ""
          )
          or label_replace(
            kvindex_streams_unfollowed > 0,
            "cause", "unfollowed", "", ""
          )
          or label_replace(
            sum by (namespace, job) (increase(kvindex_ingest_extra_publishers_total[15m]))
              + sum by (namespace, job) (increase(kvindex_ingest_batches_of_another_rank_total[15m])) > 0,
            "cause", "other_publisher", "", ""
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Matches may be too long or too short: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexmatchesunreliable
      - alert: KvindexBlocksLost
        expr: |
          label_replace(
            sum by (namespace, job) (increase(kvindex_ingest_gaps_total[10m])) > 0,
            "cause", "gaps", "", ""
          )
          or label_replace(
            sum by (namespace, job) (rate(kvindex_ingest_decode_errors_total[10m]))
              + sum by (namespace, job) (rate(kvindex_ingest_bad_frames_total[10m]))
              + sum by (namespace, job) (rate(kvindex_ingest_events_skipped_total[10m])) > 0,
            "cause", "unreadable", "", ""
          )
          or label_replace(
            max by (namespace, job) (rate(kvindex_index_effects_total{effect="evicted"}[15m])) > 0,
            "cause", "memory_cap", "", ""
          )
          or label_replace(
            max by (namespace, job) (rate(kvindex_index_effects_total{effect="refused"}[15m])) > 0,
            "cause", "refused", "", ""
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The index loses blocks, so matches are too short: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexblockslost
      - alert: KvindexPromptsDoNotMatch
        expr: |
          label_replace(
            max by (namespace, job) (kvindex_ingest_unplaced_streams) > 0,
            "cause", "unplaced_blocks", "", ""
          )
          or max by (namespace, job, tenant, model, cause) (
            kvindex_self_check_finding{cause=~"unknown_model|unmatchable_queries|queries_stopped|prompt_mismatch", level="alarm"}
          ) == 1
          or label_replace(
            (sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total{result="stale_stream"}[15m])) >= 5)
              / sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total[15m])) >= 0.01,
            "cause", "stale_stream", "", ""
          )
          or label_replace(
            max by (namespace, job) (kvindex_ingest_hash_checks{state="differs"}) > 0,
            "cause", "hashes_differ", "", ""
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Queries miss prompts that engines have cached: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexpromptsdonotmatch
      # Without a quorum, a running node keeps its last leader, but its data ages. A restarted node has neither.
      - alert: KvindexShardWithoutLeader
        expr: |
          min by (namespace, job, shard) (kvindex_shard_age_ms) > 10000
            or max by (namespace, job, shard) (kvindex_shard_has_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Shard {{ $labels.shard }} has no leader with a quorum"
          description: "Changes for its workers cannot be committed, and local answers become outdated. After 30 s, dialects answer without matches."
          runbook_url: docs/operate/runbook.md#kvindexshardwithoutleader
      - alert: KvindexQuorumAtRisk
        expr: |
          label_replace(
            max by (namespace, job) (kvindex_cluster_nodes{vote="yes"}) < max by (namespace, job) (kvindex_cluster_size),
            "cause", "voters_missing", "", ""
          )
          or label_replace(
            max by (namespace, job, instance, peer) (kvindex_degrade_state_current) > 0,
            "cause", "peer_unreachable", "", ""
          )
          or label_replace(
            max by (namespace, job) (sum by (namespace, job, shard) (changes(kvindex_shard_term[15m]))) > 15,
            "cause", "elections", "", ""
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cluster may not survive another failure: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexquorumatrisk
      - alert: KvindexAnswersOld
        expr: |
          max by (namespace, job, instance) (kvindex_shard_age_ms) > 10000
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Local answers of {{ $labels.instance }} are {{ $value | humanize }} ms out of date"
          description: "The node is disconnected from its peers or overloaded. After 30 s, its dialects answer without matches."
          runbook_url: docs/operate/runbook.md#kvindexanswersold
      - alert: KvindexNodesDiverged
        expr: |
          label_replace(
            max by (namespace, job, shard) (kvindex_shard_diverged) == 1,
            "cause", "differs", "", ""
          )
          or label_replace(
            increase(kvindex_shard_copies_total[30m]) > 0,
            "cause", "repaired", "", ""
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Nodes have held different data: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexnodesdiverged
      - alert: KvindexDiskFails
        expr: |
          kvindex_data_dir_fault == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write to its data directory ({{ $labels.fault }})"
          description: "The node is not ready and stores nothing. A single node accepts no changes."
          runbook_url: docs/operate/runbook.md#kvindexdiskfails
      - alert: KvindexDiskFills
        expr: |
          kvindex_data_dir_free_bytes / kvindex_data_dir_total_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the data disk of {{ $labels.instance }} is free"
          description: "The node stops at the first failed write."
          runbook_url: docs/operate/runbook.md#kvindexdiskfills
      # Issuers renew a certificate after a half or two thirds of its lifetime, which may be only hours.
      - alert: KvindexCertificateExpires
        expr: |
          min by (namespace, job, instance, listener) (kvindex_tls_certificate_expiry_seconds) - time() < 7 * 86400
            unless on (namespace, job, instance, listener)
              kvindex_tls_certificate_expiry_seconds - time() > kvindex_tls_certificate_lifetime_seconds / 4
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The certificate of the {{ $labels.listener }} port at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "After that, TLS connections to this port fail."
          runbook_url: docs/operate/runbook.md#kvindexcertificateexpires
      - alert: KvindexConfigRefused
        expr: |
          label_replace(
            kvindex_file_refused{file="configuration"} == 1,
            "cause", "configuration", "", ""
          )
          or label_replace(
            kvindex_file_refused{file="access_file"} == 1,
            "cause", "access_file", "", ""
          )
          or label_replace(
            kvindex_file_refused{file=~".*_certificate"} == 1,
            "cause", "certificate", "", ""
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has rejected a changed file: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexconfigrefused
  # rate() drops the names of the series of routers and pickers, but the label instance tells them apart.
  - name: kvindex router and picker
    rules:
      - alert: KvindexRequestsFail
        expr: |
          label_replace(
            (sum by (namespace, job, model) (
              increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other", end="engine_failed"}[5m])
                or increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other", end="refused", status=~"5.."}[5m])
            ) >= 5)
              / sum by (namespace, job, model) (increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other"}[5m])) > 0.05,
            "cause", "errors", "", ""
          )
          or label_replace(
            sum by (namespace, job, reason) (rate({__name__=~"kvindex_picker_refused_total|kvindex_router_refused_total", reason=~"no_endpoints|empty_subset|gateway_mode|gateway_message|memory_full"}[5m]))
              > on (namespace, job) group_left () 0.01 * sum by (namespace, job) (rate({__name__=~"kvindex_picker_pick_duration_seconds_count|kvindex_router_pick_duration_seconds_count"}[5m])),
            "cause", "refused", "", ""
          )
          or label_replace(
            {__name__=~"kvindex_picker_available_endpoints|kvindex_router_available_endpoints"} == 0,
            "cause", "no_engine", "", ""
          )
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Requests at {{ $labels.job }} fail: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexrequestsfail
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
          runbook_url: docs/operate/runbook.md#kvindexrequestswaitlong
      - alert: KvindexEngineFails
        expr: |
          label_replace(
            max by (namespace, job, engine) ({__name__=~"kvindex_picker_failing_engine|kvindex_router_failing_engine"}) > 0,
            "cause", "ejected", "", ""
          )
          or label_replace(
            (sum by (namespace, job, engine) (increase({__name__=~"kvindex_picker_engine_attempts_total|kvindex_router_engine_attempts_total", result="rejected"}[5m])) >= 5)
              / sum by (namespace, job, engine) (increase({__name__=~"kvindex_picker_engine_attempts_total|kvindex_router_engine_attempts_total"}[5m])) > 0.2,
            "cause", "rejects", "", ""
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The engine {{ $labels.engine }} serves too few of its requests: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexenginefails
      - alert: KvindexRoutingDegraded
        expr: |
          label_replace(
            sum by (namespace, job) (rate({__name__=~"kvindex_picker_blind_total|kvindex_router_blind_total", reason!~"multimodal|too_large|hidden_identity|stored_prompt|not_indexed|no_render_route"}[5m]))
              / sum by (namespace, job) (rate({__name__=~"kvindex_picker_pick_duration_seconds_count|kvindex_router_pick_duration_seconds_count"}[5m])) > 0.1,
            "cause", "blind", "", ""
          )
          or label_replace(
            sum by (namespace, job) (rate(kvindex_picker_served_total{by=~"retry|other"}[5m]))
              / sum by (namespace, job) (rate(kvindex_picker_served_total[5m])) > 0.05,
            "cause", "ignored", "", ""
          )
          or label_replace(
            (sum by (namespace, job, tenant, model) (increase(kvindex_schedule_pulls_total{outcome=~"failed|slow"}[15m])) >= 5)
              / sum by (namespace, job, tenant, model) (increase(kvindex_schedule_pulls_total{outcome!="unknown"}[15m])) >= 0.2,
            "cause", "pulls", "", ""
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Requests succeed, but miss caches that they could use: {{ $labels.cause }}"
          runbook_url: docs/operate/runbook.md#kvindexroutingdegraded
