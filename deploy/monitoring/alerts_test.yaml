# Every alert fires on its condition, and none on a healthy cluster: promtool test rules deploy/monitoring/alerts_test.yaml
# testing/e2e/test_monitoring.py repeats each case of a picker with a router.
rule_files: [../helm/kvindex/files/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: one of two nodes cannot be scraped
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1x5 0x40'
      - series: 'up{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '1x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: KvindexInstanceDown
        exp_alerts:
          - exp_labels:
              cause: 'not_scraped'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexinstancedown'
              summary: '10.0.0.1:9590 is down or keeps restarting: not_scraped'
  - name: no node can be scraped
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1x5 0x40'
      - series: 'up{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '0x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: KvindexAllDown
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexalldown'
              summary: 'No instance of kvindex-peers can be scraped'
  - name: 10 % of the calls fail with internal or unavailable; readyz is not counted
    interval: 1m
    input_series:
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="ok"}'
        values: '0+540x60'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="unavailable"}'
        values: '0+60x60'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="readyz",transport="http",code="unavailable"}'
        values: '0+600x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexCallsFail
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              description: 'The codes internal and unavailable are errors of kvindex, not of its callers.'
              runbook_url: 'docs/operate/runbook.md#kvindexcallsfail'
              summary: '10% of calls fail'
  - name: 20 % of the calls exceed a limit
    interval: 1m
    input_series:
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="ok"}'
        values: '0+480x60'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="resource_exhausted"}'
        values: '0+120x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexCallsRefused
        exp_alerts:
          - exp_labels:
              cause: 'limit'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexcallsrefused'
              summary: 'Nodes refuse their clients: limit'
  - name: 20 % of the callers give up
    interval: 1m
    input_series:
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="ok"}'
        values: '0+480x60'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="cancelled"}'
        values: '0+120x60'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvindexCallsFail, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexCallsRefused
        exp_alerts:
          - exp_labels:
              cause: 'limit'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexcallsrefused'
              summary: 'Nodes refuse their clients: limit'
  - name: a client cancels five hedged calls in a hundred, and its polls
    interval: 1m
    input_series:
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="ok"}'
        values: '0+600x60'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="cancelled"}'
        values: '0+30x60'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="poll_decisions",transport="grpc",code="cancelled"}'
        values: '0+60x60'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvindexCallsRefused, exp_alerts: []}
  - name: nearly all matches take between 10 and 25 ms
    interval: 1m
    input_series:
      - series: 'kvindex_api_call_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",le="0.1"}'
        values: '0+1x60'
      - series: 'kvindex_api_call_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",le="0.5"}'
        values: '0+600x60'
      - series: 'kvindex_api_call_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",le="+Inf"}'
        values: '0+600x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexMatchSlow
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Routers then go without matches: that of SGLang after 100 ms, and the clients of kvindex after 20 to 500 ms, by prompt length.'
              runbook_url: 'docs/operate/runbook.md#kvindexmatchslow'
              summary: 'Match takes 496ms at 10.0.0.1:9590 (p99)'
  - name: one connection per second is refused
    interval: 1m
    input_series:
      - series: 'kvindex_connections_refused_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public"}'
        values: '0+60x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexCallsRefused
        exp_alerts:
          - exp_labels:
              cause: 'connections'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              listener: 'public'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexcallsrefused'
              summary: 'Nodes refuse their clients: connections'
  - name: one of two streams is suspect
    interval: 1m
    input_series:
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="live"}'
        values: '1x60'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="b",dp_rank="0",state="suspect"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexMatchesUnreliable
        exp_alerts:
          - exp_labels:
              cause: 'suspect'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexmatchesunreliable'
              summary: 'Matches may be too long or too short: suspect'
  - name: a stream has missed events, and its prefixes are not recovered
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_unplaced_streams{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexPromptsDoNotMatch
        exp_alerts:
          - exp_labels:
              cause: 'unplaced_blocks'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexpromptsdonotmatch'
              summary: 'Queries miss prompts that engines have cached: unplaced_blocks'
  - name: a stream is 10 s behind on one of two nodes
    interval: 1m
    input_series:
      - series: 'kvindex_stream_lag_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0"}'
        values: '10000x60'
      - series: 'kvindex_stream_lag_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",worker="a",dp_rank="0"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexMatchesUnreliable
        exp_alerts:
          - exp_labels:
              cause: 'lag'
              dp_rank: '0'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
              worker: 'a'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexmatchesunreliable'
              summary: 'Matches may be too long or too short: lag'
  - name: worker a is pending on both nodes, worker b only on one
    interval: 1m
    input_series:
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="pending"}'
        values: '1x60'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",worker="a",dp_rank="0",state="pending"}'
        values: '1x60'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="b",dp_rank="0",state="pending"}'
        values: '1x60'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",worker="b",dp_rank="0",state="pending"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 45m
        alertname: KvindexEventsMissing
        exp_alerts:
          - exp_labels:
              cause: 'pending'
              dp_rank: '0'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
              worker: 'a'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexeventsmissing'
              summary: 'The events of some engines do not arrive: pending'
  - name: two gaps within 10 minutes
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_gaps_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x20 2x40'
    alert_rule_test:
      - eval_time: 27m
        alertname: KvindexBlocksLost
        exp_alerts:
          - exp_labels:
              cause: 'gaps'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexblockslost'
              summary: 'The index loses blocks, so matches are too short: gaps'
  - name: one payload per minute cannot be decoded
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_decode_errors_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",reason="truncated"}'
        values: '0+1x60'
      - series: 'kvindex_ingest_bad_frames_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x60'
      - series: 'kvindex_ingest_events_skipped_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",reason="malformed"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexBlocksLost
        exp_alerts:
          - exp_labels:
              cause: 'unreadable'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexblockslost'
              summary: 'The index loses blocks, so matches are too short: unreadable'
  - name: a second publisher connected
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_extra_publishers_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x20 1x40'
      - series: 'kvindex_ingest_batches_of_another_rank_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 32m
        alertname: KvindexMatchesUnreliable
        exp_alerts:
          - exp_labels:
              cause: 'other_publisher'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexmatchesunreliable'
              summary: 'Matches may be too long or too short: other_publisher'
  - name: the hashes of two streams differ
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_hash_checks{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="differs"}'
        values: '2x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexPromptsDoNotMatch
        exp_alerts:
          - exp_labels:
              cause: 'hashes_differ'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexpromptsdonotmatch'
              summary: 'Queries miss prompts that engines have cached: hashes_differ'
  - name: many pulls of one model fail, and few of another
    interval: 1m
    input_series:
      - series: 'kvindex_schedule_pulls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",outcome="done"}'
        values: '0+6x60'
      - series: 'kvindex_schedule_pulls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",outcome="failed"}'
        values: '0+1x60'
      - series: 'kvindex_schedule_pulls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",outcome="slow"}'
        values: '0+1x60'
      - series: 'kvindex_schedule_pulls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",outcome="unknown"}'
        values: '0+50x60'
      - series: 'kvindex_schedule_pulls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="qwen",outcome="done"}'
        values: '0+30x60'
      - series: 'kvindex_schedule_pulls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="qwen",outcome="failed"}'
        values: '0+1x60'
    alert_rule_test:
      - {eval_time: 2m, alertname: KvindexRoutingDegraded, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexRoutingDegraded
        exp_alerts:
          - exp_labels:
              cause: 'pulls'
              job: 'kvindex-peers'
              model: 'llama'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexroutingdegraded'
              summary: 'Requests succeed, but miss caches that they could use: pulls'
  - name: engines serve prompts without events
    interval: 1m
    input_series:
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="ok"}'
        values: '0+30x60'
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="stale_stream"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexPromptsDoNotMatch
        exp_alerts:
          - exp_labels:
              cause: 'stale_stream'
              job: 'kvindex-peers'
              model: 'llama'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexpromptsdonotmatch'
              summary: 'Queries miss prompts that engines have cached: stale_stream'
  - name: the API server denies access
    interval: 1m
    input_series:
      - series: 'kvindex_discovery_condition{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",condition="forbidden"}'
        values: '1x60'
      - series: 'kvindex_discovery_condition{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",condition="unreachable"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexEnginesMissing
        exp_alerts:
          - exp_labels:
              cause: 'discovery_condition'
              condition: 'forbidden'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexenginesmissing'
              summary: 'The list of workers may lack engines: discovery_condition'
  - name: blocks are evicted continuously
    interval: 1m
    input_series:
      - series: 'kvindex_index_effects_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",effect="evicted"}'
        values: '0+600x60'
    alert_rule_test:
      - eval_time: 45m
        alertname: KvindexBlocksLost
        exp_alerts:
          - exp_labels:
              cause: 'memory_cap'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexblockslost'
              summary: 'The index loses blocks, so matches are too short: memory_cap'
  - name: new blocks are rejected continuously
    interval: 1m
    input_series:
      - series: 'kvindex_index_effects_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",effect="refused"}'
        values: '0+600x60'
    alert_rule_test:
      - eval_time: 45m
        alertname: KvindexBlocksLost
        exp_alerts:
          - exp_labels:
              cause: 'refused'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexblockslost'
              summary: 'The index loses blocks, so matches are too short: refused'
  - name: the certificate expires in one day
    interval: 1m
    input_series:
      - series: 'kvindex_tls_certificate_expiry_seconds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public"}'
        values: '88200x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexCertificateExpires
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              listener: 'public'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              description: 'After that, TLS connections to this port fail.'
              runbook_url: 'docs/operate/runbook.md#kvindexcertificateexpires'
              summary: 'The certificate of the public port at 10.0.0.1:9590 expires in 1d 0h 0m 0s'
  - name: a new certificate is rejected
    interval: 1m
    input_series:
      - series: 'kvindex_file_refused{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",file="peer_certificate"}'
        values: '_x5 1x55'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexConfigRefused
        exp_alerts:
          - exp_labels:
              cause: 'certificate'
              file: 'peer_certificate'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexconfigrefused'
              summary: '10.0.0.1:9590 has rejected a changed file: certificate'
  - name: the index has no worker
    interval: 1m
    input_series:
      - series: 'kvindex_index_workers{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x60'
      - series: 'kvindex_self_check_finding{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",cause="unknown_model",level="warning"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvindexEnginesMissing
        exp_alerts:
          - exp_labels:
              cause: 'no_workers'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexenginesmissing'
              summary: 'The list of workers may lack engines: no_workers'
  - name: one stream stays suspect
    interval: 1m
    input_series:
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="suspect"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvindexEventsMissing
        exp_alerts:
          - exp_labels:
              cause: 'suspect'
              dp_rank: '0'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
              worker: 'a'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexeventsmissing'
              summary: 'The events of some engines do not arrive: suspect'
  - name: the self-check finds events_stalled
    interval: 1m
    input_series:
      - series: 'kvindex_self_check_finding{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="m",cause="events_stalled"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvindexEventsMissing
        exp_alerts:
          - exp_labels:
              cause: 'events_stalled'
              job: 'kvindex-peers'
              model: 'm'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexeventsmissing'
              summary: 'The events of some engines do not arrive: events_stalled'
  - name: the self-check finds events_stopped
    interval: 1m
    input_series:
      - series: 'kvindex_self_check_finding{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="m",cause="events_stopped"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvindexEventsMissing
        exp_alerts:
          - exp_labels:
              cause: 'events_stopped'
              job: 'kvindex-peers'
              model: 'm'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexeventsmissing'
              summary: 'The events of some engines do not arrive: events_stopped'
  - name: the self-check finds prompt_mismatch
    interval: 1m
    input_series:
      - series: 'kvindex_self_check_finding{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="m",cause="prompt_mismatch",level="alarm"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvindexPromptsDoNotMatch
        exp_alerts:
          - exp_labels:
              cause: 'prompt_mismatch'
              job: 'kvindex-peers'
              model: 'm'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexpromptsdonotmatch'
              summary: 'Queries miss prompts that engines have cached: prompt_mismatch'
  - name: the self-check finds unknown_model
    interval: 1m
    input_series:
      - series: 'kvindex_self_check_finding{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",cause="unknown_model",level="alarm"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvindexPromptsDoNotMatch
        exp_alerts:
          - exp_labels:
              cause: 'unknown_model'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexpromptsdonotmatch'
              summary: 'Queries miss prompts that engines have cached: unknown_model'
  - name: warnings, a scale-down to zero, an idle engine and a short-lived certificate are quiet
    interval: 1m
    input_series:
      - series: 'kvindex_self_check_finding{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="m",cause="unmatchable_queries",level="warning"}'
        values: '1x60'
      - series: 'kvindex_self_check_finding{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",cause="queries_refused",level="warning"}'
        values: '1x60'
      - series: 'kvindex_index_workers{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '8x20 1x15 0x25'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="pending"}'
        values: '1x60'
      - series: 'kvindex_stream_silence_expected{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0"}'
        values: '1x60'
      - series: 'kvindex_tls_certificate_expiry_seconds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public"}'
        values: '32400x60'
      - series: 'kvindex_tls_certificate_lifetime_seconds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public"}'
        values: '86400x60'
    alert_rule_test:
      - {eval_time: 50m, alertname: KvindexPromptsDoNotMatch, exp_alerts: []}
      - {eval_time: 50m, alertname: KvindexCallsRefused, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexEnginesMissing, exp_alerts: []}
      - {eval_time: 50m, alertname: KvindexEnginesMissing, exp_alerts: []}
      - {eval_time: 50m, alertname: KvindexEventsMissing, exp_alerts: []}
      - {eval_time: 50m, alertname: KvindexCertificateExpires, exp_alerts: []}
  - name: a peer is blocked
    interval: 1m
    input_series:
      - series: 'kvindex_degrade_state_current{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",peer="10.0.0.2:9591"}'
        values: '2x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexQuorumAtRisk
        exp_alerts:
          - exp_labels:
              cause: 'peer_unreachable'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              peer: '10.0.0.2:9591'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexquorumatrisk'
              summary: 'The cluster may not survive another failure: peer_unreachable'
  - name: a changed configuration file is rejected
    interval: 1m
    input_series:
      - series: 'kvindex_file_refused{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",file="configuration"}'
        values: '_x5 1x55'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexConfigRefused
        exp_alerts:
          - exp_labels:
              cause: 'configuration'
              file: 'configuration'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexconfigrefused'
              summary: '10.0.0.1:9590 has rejected a changed file: configuration'
  - name: a static worker cannot be registered for 40 minutes
    interval: 1m
    input_series:
      - series: 'kvindex_workers_waiting{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",change="enter"}'
        values: '1x40 0x20'
    alert_rule_test:
      - eval_time: 38m
        alertname: KvindexEventsMissing
        exp_alerts:
          - exp_labels:
              cause: 'static_workers'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexeventsmissing'
              summary: 'The events of some engines do not arrive: static_workers'
      - {eval_time: 55m, alertname: KvindexEventsMissing, exp_alerts: []}
  - name: no node knows the leader of shard 3, one node knows that of shard 4
    interval: 1m
    input_series:
      - series: 'kvindex_shard_has_leader{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="3"}'
        values: '0x60'
      - series: 'kvindex_shard_has_leader{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",shard="3"}'
        values: '0x60'
      - series: 'kvindex_shard_has_leader{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="4"}'
        values: '0x60'
      - series: 'kvindex_shard_has_leader{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",shard="4"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexShardWithoutLeader
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'critical'
              shard: '3'
            exp_annotations:
              description: 'Changes for its workers cannot be committed, and local answers become outdated. After 30 s, dialects answer without matches.'
              runbook_url: 'docs/operate/runbook.md#kvindexshardwithoutleader'
              summary: 'Shard 3 has no leader with a quorum'
  - name: one of two nodes receives no entries
    interval: 1m
    input_series:
      - series: 'kvindex_shard_age_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="3"}'
        values: '0+60000x60'
      - series: 'kvindex_shard_age_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",shard="3"}'
        values: '90x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexAnswersOld
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The node is disconnected from its peers or overloaded. After 30 s, its dialects answer without matches.'
              runbook_url: 'docs/operate/runbook.md#kvindexanswersold'
              summary: 'Local answers of 10.0.0.1:9590 are 1.8M ms out of date'
  - name: one node differs in one shard
    interval: 1m
    input_series:
      - series: 'kvindex_shard_diverged{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="3"}'
        values: '0x10 1x50'
      - series: 'kvindex_shard_diverged{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="4"}'
        values: '0x60'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvindexNodesDiverged, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexNodesDiverged
        exp_alerts:
          - exp_labels:
              cause: 'differs'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
              shard: '3'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexnodesdiverged'
              summary: 'Nodes have held different data: differs'
  - name: one node copies a shard
    interval: 1m
    input_series:
      - series: 'kvindex_shard_copies_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x10 1x50'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvindexNodesDiverged, exp_alerts: []}
      - eval_time: 20m
        alertname: KvindexNodesDiverged
        exp_alerts:
          - exp_labels:
              cause: 'repaired'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexnodesdiverged'
              summary: 'Nodes have held different data: repaired'
  - name: two new terms per minute
    interval: 1m
    input_series:
      - series: 'kvindex_shard_term{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="3"}'
        values: '1+2x60'
      - series: 'kvindex_shard_term{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",shard="3"}'
        values: '1+2x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: KvindexQuorumAtRisk
        exp_alerts:
          - exp_labels:
              cause: 'elections'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexquorumatrisk'
              summary: 'The cluster may not survive another failure: elections'
  - name: two of three nodes are voters
    interval: 1m
    input_series:
      - series: 'kvindex_cluster_nodes{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",vote="yes"}'
        values: '2x60'
      - series: 'kvindex_cluster_nodes{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",vote="no"}'
        values: '1x60'
      - series: 'kvindex_cluster_size{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexQuorumAtRisk
        exp_alerts:
          - exp_labels:
              cause: 'voters_missing'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexquorumatrisk'
              summary: 'The cluster may not survive another failure: voters_missing'
  - name: the disk hangs
    interval: 1m
    input_series:
      - series: 'kvindex_data_dir_fault{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",fault="hangs"}'
        values: '0x10 1x50'
      - series: 'kvindex_data_dir_fault{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",fault="gone"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexDiskFails
        exp_alerts:
          - exp_labels:
              fault: 'hangs'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              description: 'The node is not ready and stores nothing. A single node accepts no changes.'
              runbook_url: 'docs/operate/runbook.md#kvindexdiskfails'
              summary: '10.0.0.1:9590 cannot write to its data directory (hangs)'
  - name: 5 % of the disk is free
    interval: 1m
    input_series:
      - series: 'kvindex_data_dir_free_bytes{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '50x60'
      - series: 'kvindex_data_dir_total_bytes{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1000x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexDiskFills
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The node stops at the first failed write.'
              runbook_url: 'docs/operate/runbook.md#kvindexdiskfills'
              summary: 'Only 5% of the data disk of 10.0.0.1:9590 is free'
  - name: three starts within 30 minutes
    interval: 1m
    input_series:
      - series: 'process_cpu_seconds_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '50x10 2x3 1x3 0x40'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexInstanceDown
        exp_alerts:
          - exp_labels:
              cause: 'restarts'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexinstancedown'
              summary: '10.0.0.1:9590 is down or keeps restarting: restarts'
  - name: a node lacks descriptors for twelve streams
    interval: 1m
    input_series:
      - series: 'kvindex_streams_unfollowed{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '12x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: KvindexMatchesUnreliable
        exp_alerts:
          - exp_labels:
              cause: 'unfollowed'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexmatchesunreliable'
              summary: 'Matches may be too long or too short: unfollowed'
  - name: two of five ready engines have sent no events
    interval: 1m
    input_series:
      - series: 'kvindex_discovery_engines{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="silent"}'
        values: '2x60'
      - series: 'kvindex_discovery_engines{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="emitting"}'
        values: '3x60'
      - series: 'kvindex_discovery_engines{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",state="silent"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexEventsMissing
        exp_alerts:
          - exp_labels:
              cause: 'silent_pod'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexeventsmissing'
              summary: 'The events of some engines do not arrive: silent_pod'
  - name: no node runs discovery
    interval: 1m
    input_series:
      - series: 'kvindex_discovery_active{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x60'
      - series: 'kvindex_discovery_active{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexEnginesMissing
        exp_alerts:
          - exp_labels:
              cause: 'discovery_inactive'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexenginesmissing'
              summary: 'The list of workers may lack engines: discovery_inactive'
  - name: a changed access file is rejected
    interval: 1m
    input_series:
      - series: 'kvindex_file_refused{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",file="access_file"}'
        values: '_x5 1x55'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexConfigRefused
        exp_alerts:
          - exp_labels:
              cause: 'access_file'
              file: 'access_file'
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexconfigrefused'
              summary: '10.0.0.1:9590 has rejected a changed file: access_file'
  - name: the token of the only router lacks a right
    interval: 1m
    input_series:
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",code="permission_denied"}'
        values: '0+120x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexCallsRefused
        exp_alerts:
          - exp_labels:
              cause: 'token'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexcallsrefused'
              summary: 'Nodes refuse their clients: token'
  - name: 20 % of the picks are blind for two reasons; images are not counted
    interval: 1m
    input_series:
      - series: 'kvindex_picker_pick_duration_seconds_count{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '0+600x40'
      - series: 'kvindex_picker_blind_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="index_unavailable"}'
        values: '0+60x40'
      - series: 'kvindex_picker_blind_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="tokenizer_failed"}'
        values: '0+60x40'
      - series: 'kvindex_picker_blind_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="multimodal"}'
        values: '0+300x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexRoutingDegraded
        exp_alerts:
          - exp_labels:
              cause: 'blind'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexroutingdegraded'
              summary: 'Requests succeed, but miss caches that they could use: blind'
  - name: the gateway ignores half of the picks
    interval: 1m
    input_series:
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="pick"}'
        values: '0+300x40'
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="other"}'
        values: '0+300x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexRoutingDegraded
        exp_alerts:
          - exp_labels:
              cause: 'ignored'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexroutingdegraded'
              summary: 'Requests succeed, but miss caches that they could use: ignored'
  - name: the gateway does not know the engine of half of the picks
    interval: 1m
    input_series:
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="pick"}'
        values: '0+300x40'
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="retry"}'
        values: '0+300x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexRoutingDegraded
        exp_alerts:
          - exp_labels:
              cause: 'ignored'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexroutingdegraded'
              summary: 'Requests succeed, but miss caches that they could use: ignored'
  - name: the gateway retries for a minute, until a dead engine has left the pool
    interval: 1m
    input_series:
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="pick"}'
        values: '0+300x40'
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="retry"}'
        values: '0x10 300x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: KvindexRoutingDegraded
        exp_alerts: []
      - eval_time: 22m
        alertname: KvindexRoutingDegraded
        exp_alerts: []
  - name: a picker refuses every request, and has never picked
    interval: 1m
    input_series:
      - series: 'kvindex_picker_pick_duration_seconds_count{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '0x40'
      - series: 'kvindex_picker_refused_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="gateway_mode"}'
        values: '0+120x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexRequestsFail
        exp_alerts:
          - exp_labels:
              cause: 'refused'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              reason: 'gateway_mode'
              severity: 'critical'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexrequestsfail'
              summary: 'Requests at kvindex-picker fail: refused'
  - name: an engine fails for a minute, and later for good
    interval: 1m
    input_series:
      - series: 'kvindex_picker_failing_engine{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",engine="10.0.2.7:8000",reason="errors"}'
        values: '_ 1 1 stale _x7 1x20'
    alert_rule_test:
      - {eval_time: 8m, alertname: KvindexEngineFails, exp_alerts: []}
      - eval_time: 20m
        alertname: KvindexEngineFails
        exp_alerts:
          - exp_labels:
              cause: 'ejected'
              engine: '10.0.2.7:8000'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexenginefails'
              summary: 'The engine 10.0.2.7:8000 serves too few of its requests: ejected'
  - name: one engine rejects half of its requests, and another a few
    interval: 1m
    input_series:
      - series: 'kvindex_picker_engine_attempts_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",engine="10.0.2.7:8000",result="rejected"}'
        values: '0+30x30'
      - series: 'kvindex_picker_engine_attempts_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",engine="10.0.2.7:8000",result="served"}'
        values: '0+30x30'
      - series: 'kvindex_picker_engine_attempts_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",engine="10.0.2.8:8000",result="rejected"}'
        values: '0+3x30'
      - series: 'kvindex_picker_engine_attempts_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",engine="10.0.2.8:8000",result="served"}'
        values: '0+90x30'
    alert_rule_test:
      - {eval_time: 3m, alertname: KvindexEngineFails, exp_alerts: []}
      - eval_time: 20m
        alertname: KvindexEngineFails
        exp_alerts:
          - exp_labels:
              cause: 'rejects'
              engine: '10.0.2.7:8000'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexenginefails'
              summary: 'The engine 10.0.2.7:8000 serves too few of its requests: rejects'
  - name: a picker loses its engines
    interval: 1m
    input_series:
      - series: 'kvindex_picker_available_endpoints{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '2x5 0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvindexRequestsFail
        exp_alerts:
          - exp_labels:
              cause: 'no_engine'
              instance: '10.0.1.1:9003'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexrequestsfail'
              summary: 'Requests at kvindex-picker fail: no_engine'
  - name: one picker fails, then the other; pickers are not nodes
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '1x5 0x40'
      - series: 'up{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.2:9003"}'
        values: '1x20 0x25'
    alert_rule_test:
      - eval_time: 15m
        alertname: KvindexInstanceDown
        exp_alerts:
          - exp_labels:
              cause: 'not_scraped'
              instance: '10.0.1.1:9003'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexinstancedown'
              summary: '10.0.1.1:9003 is down or keeps restarting: not_scraped'
      - {eval_time: 15m, alertname: KvindexAllDown, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexAllDown
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexalldown'
              summary: 'No instance of kvindex-picker can be scraped'
  - name: the last picker is deleted
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '1x5 stale'
    alert_rule_test:
      - eval_time: 10m
        alertname: KvindexAllDown
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexalldown'
              summary: 'No instance of kvindex-picker can be scraped'
      - {eval_time: 70m, alertname: KvindexAllDown, exp_alerts: []}
  - name: a fifth of the requests to one model fail; those to another are invalid or shed; a third model has one failure in ten minutes
    interval: 1m
    input_series:
      - series: 'kvindex_picker_responses_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",model="a",status="200",end="served"}'
        values: '0+80x40'
      - series: 'kvindex_picker_responses_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",model="a",status="200",end="served",result="other"}'
        values: '0+900x40'
      - series: 'kvindex_picker_responses_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",model="a",status="200",end="engine_failed"}'
        values: '0+10x40'
      - series: 'kvindex_picker_responses_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",model="a",status="503",end="refused"}'
        values: '0+10x40'
      - series: 'kvindex_picker_responses_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",model="b",status="400",end="engine_refused"}'
        values: '0+50x40'
      - series: 'kvindex_picker_responses_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",model="b",status="429",end="refused"}'
        values: '0+50x40'
      - series: 'kvindex_picker_responses_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",model="c",status="500",end="engine_failed"}'
        values: '0+0.1x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexRequestsFail
        exp_alerts:
          - exp_labels:
              cause: 'errors'
              job: 'kvindex-picker'
              model: 'a'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              runbook_url: 'docs/operate/runbook.md#kvindexrequestsfail'
              summary: 'Requests at kvindex-picker fail: errors'
  - name: the requests to one model wait for 30 s, and those to another for 2 s
    interval: 1m
    input_series:
      - series: 'kvindex_schedule_queue_seconds_sum{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="a"}'
        values: '0+1800x40'
      - series: 'kvindex_schedule_queue_seconds_count{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="a"}'
        values: '0+60x40'
      - series: 'kvindex_schedule_queue_seconds_sum{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="b"}'
        values: '0+120x40'
      - series: 'kvindex_schedule_queue_seconds_count{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="b"}'
        values: '0+60x40'
    alert_rule_test:
      - {eval_time: 8m, alertname: KvindexRequestsWaitLong, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexRequestsWaitLong
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              model: 'a'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              description: 'The engines cannot keep up, so requests wait in the queue.'
              runbook_url: 'docs/operate/runbook.md#kvindexrequestswaitlong'
              summary: 'Requests to a wait 30s on average'
  - name: engines without KV events only inform
    interval: 1m
    input_series:
      - series: 'kvindex_picker_pick_duration_seconds_count{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '0+600x40'
      - series: 'kvindex_picker_blind_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="not_indexed"}'
        values: '0+600x40'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvindexRoutingDegraded, exp_alerts: []}
  - name: a healthy picker, with invalid requests and a few blind, ignored and ended ones
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '1x40'
      - series: 'kvindex_picker_available_endpoints{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '2x40'
      - series: 'kvindex_picker_pick_duration_seconds_count{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '0+600x40'
      - series: 'kvindex_picker_blind_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="not_indexed"}'
        values: '0+30x40'
      - series: 'kvindex_picker_blind_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="tokenizer_late"}'
        values: '0+30x40'
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="pick"}'
        values: '0+594x40'
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="other"}'
        values: '0+6x40'
      - series: 'kvindex_picker_refused_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="invalid_body"}'
        values: '0+600x40'
      - series: 'kvindex_picker_refused_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="memory_full"}'
        values: '0+3x40'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvindexRoutingDegraded, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexRequestsFail, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexInstanceDown, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexAllDown, exp_alerts: []}
  - name: a healthy cluster
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1x150'
      - series: 'up{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '1x150'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="ok"}'
        values: '0+600x150'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",code="invalid_argument"}'
        values: '0+600x150'
      - series: 'kvindex_api_calls_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="readyz",transport="http",code="unavailable"}'
        values: '0+600x150'
      - series: 'kvindex_api_call_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",le="0.001"}'
        values: '0+600x150'
      - series: 'kvindex_api_call_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",le="+Inf"}'
        values: '0+600x150'
      - series: 'kvindex_connections_refused_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public"}'
        values: '7x150'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="live"}'
        values: '1x150'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="suspect"}'
        values: '0x150'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="partial"}'
        values: '0x150'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="pending"}'
        values: '0x150'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="joined-late",dp_rank="0",state="partial"}'
        values: '1x150'
      - series: 'kvindex_ingest_unplaced_streams{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1x2 0x147'
      - series: 'kvindex_stream_lag_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0"}'
        values: '40x150'
      - series: 'kvindex_ingest_gaps_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x150'
      - series: 'kvindex_ingest_replays_failed_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x150'
      - series: 'kvindex_ingest_bad_frames_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x150'
      - series: 'kvindex_ingest_extra_publishers_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x150'
      - series: 'kvindex_ingest_batches_of_another_rank_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x150'
      - series: 'kvindex_ingest_decode_errors_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",reason="truncated"}'
        values: '3x150'
      - series: 'kvindex_ingest_events_skipped_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",reason="malformed"}'
        values: '3x150'
      - series: 'kvindex_ingest_hash_checks{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="differs"}'
        values: '0x150'
      - series: 'kvindex_ingest_hash_checks{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="matches"}'
        values: '9x150'
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="ok"}'
        values: '0+200x150'
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="prompt_mismatch"}'
        values: '0+1x150'
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="stale_stream"}'
        values: '0+1x150'
      - series: 'kvindex_index_workers{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '4x60 3x90'
      - series: 'kvindex_discovery_condition{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",condition="forbidden"}'
        values: '0x150'
      - series: 'kvindex_index_entries{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '100000x150'
      - series: 'kvindex_index_entries{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '99000x150'
      - series: 'kvindex_index_effects_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",effect="evicted"}'
        values: '10x150'
      - series: 'kvindex_index_effects_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",effect="stored"}'
        values: '0+600x150'
      - series: 'kvindex_watch_dropped_events_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '5x150'
      - series: 'kvindex_tls_certificate_expiry_seconds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public"}'
        values: '7776000x150'
      - series: 'kvindex_file_refused{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",file="peer_certificate"}'
        values: '1x135 0x15'
      - series: 'kvindex_degrade_state_current{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",peer="10.0.0.2:9591"}'
        values: '0x136 1x3 0x10'
      - series: 'kvindex_config_waiting_keys{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x150'
      - series: 'kvindex_file_refused{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",file="configuration"}'
        values: '1x135 0x15'
      - series: 'kvindex_shard_has_leader{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="0"}'
        values: '1x150'
      - series: 'kvindex_shard_has_leader{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",shard="0"}'
        values: '1x150'
      - series: 'kvindex_shard_age_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="0"}'
        values: '90x150'
      - series: 'kvindex_shard_age_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",shard="0"}'
        values: '90x150'
      - series: 'kvindex_shard_term{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="0"}'
        values: '1x60 2x90'
      - series: 'kvindex_proposals_failed_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '4x150'
      - series: 'kvindex_cluster_nodes{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",vote="yes"}'
        values: '3x150'
      - series: 'kvindex_cluster_size{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x150'
      - series: 'kvindex_log_commit_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",le="0.1"}'
        values: '0+600x150'
      - series: 'kvindex_log_commit_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",le="+Inf"}'
        values: '0+600x150'
      - series: 'kvindex_data_dir_fault{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",fault="hangs"}'
        values: '0x150'
      - series: 'kvindex_data_dir_free_bytes{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '500x150'
      - series: 'kvindex_data_dir_total_bytes{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1000x150'
      - series: 'process_cpu_seconds_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '100+5x130 1+5x20'
      - series: 'process_open_fds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '200x150'
      - series: 'process_max_fds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1000x150'
      - series: 'kvindex_streams_unfollowed{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x150'
      - series: 'kvindex_discovery_engines{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="silent"}'
        values: '0x150'
      - series: 'kvindex_discovery_engines{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="without_events"}'
        values: '4x150'
      - series: 'kvindex_discovery_engines{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="emitting_decode"}'
        values: '0x150'
      - series: 'kvindex_discovery_active{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1x150'
      - series: 'kvindex_discovery_active{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '0x150'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="decode-0",dp_rank="0",state="pending"}'
        values: '1x150'
      - series: 'kvindex_file_refused{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",file="access_file"}'
        values: '1x135 0x15'
    alert_rule_test:
      - {eval_time: 140m, alertname: KvindexInstanceDown, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexAllDown, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexCallsFail, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexCallsRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexMatchSlow, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexMatchesUnreliable, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexPromptsDoNotMatch, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexEventsMissing, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexBlocksLost, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexEnginesMissing, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexCertificateExpires, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexConfigRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexQuorumAtRisk, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexShardWithoutLeader, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexAnswersOld, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexDiskFails, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexDiskFills, exp_alerts: []}
