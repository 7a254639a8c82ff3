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
        alertname: KvindexNodeDown
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'A cluster of three nodes tolerates the loss of one. After the loss of two, no change can be committed.'
              runbook_url: 'docs/runbook.md#kvindexnodedown'
              summary: '10.0.0.1:9590 cannot be scraped'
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
              description: 'Routers route without the index until a node is back.'
              runbook_url: 'docs/runbook.md#kvindexalldown'
              summary: 'No node of kvindex-peers can be scraped'
      - {eval_time: 20m, alertname: KvindexRouterOrPickerDown, exp_alerts: []}
      - {eval_time: 20m, alertname: KvindexAllRoutersOrPickersDown, exp_alerts: []}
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
              runbook_url: 'docs/runbook.md#kvindexcallsfail'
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
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Callers exceed their rate limits, or send more queries than the nodes can answer in time.'
              runbook_url: 'docs/runbook.md#kvindexcallsrefused'
              summary: '20% of calls are rejected because of a limit'
  - name: nearly all matches take between 10 and 25 ms
    interval: 1m
    input_series:
      - series: 'kvindex_api_call_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",le="0.01"}'
        values: '0+1x60'
      - series: 'kvindex_api_call_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",method="match",transport="grpc",le="0.025"}'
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
              description: 'By default, clients stop waiting after 20 to 500 ms and route without the index.'
              runbook_url: 'docs/runbook.md#kvindexmatchslow'
              summary: 'Match takes 24.85ms at 10.0.0.1:9590 (p99)'
  - name: one connection per second is refused
    interval: 1m
    input_series:
      - series: 'kvindex_connections_refused_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public"}'
        values: '0+60x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexConnectionsRefused
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              listener: 'public'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The limit max_connections is reached.'
              runbook_url: 'docs/runbook.md#kvindexconnectionsrefused'
              summary: '10.0.0.1:9590 refuses connections on its public port'
  - name: one of two streams is suspect
    interval: 1m
    input_series:
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0",state="live"}'
        values: '1x60'
      - series: 'kvindex_stream_state{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="b",dp_rank="0",state="suspect"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexStreamsSuspect
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Matches for these engines may be too long or too short.'
              runbook_url: 'docs/runbook.md#kvindexstreamssuspect'
              summary: '50% of the streams at 10.0.0.1:9590 are suspect'
  - name: a stream has missed events, and its prefixes are not recovered
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_unplaced_streams{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '3x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexBlocksUnplaced
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The index has probably missed events that it cannot recover. Start vLLM with a fixed hash seed, and register it.'
              runbook_url: 'docs/runbook.md#kvindexblocksunplaced'
              summary: 'Most device blocks of 3 streams have an unknown prefix, and match nothing'
  - name: a stream is 10 s behind on one of two nodes
    interval: 1m
    input_series:
      - series: 'kvindex_stream_lag_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",worker="a",dp_rank="0"}'
        values: '10000x60'
      - series: 'kvindex_stream_lag_ms{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",worker="a",dp_rank="0"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexStreamLags
        exp_alerts:
          - exp_labels:
              dp_rank: '0'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
              worker: 'a'
            exp_annotations:
              description: 'The engine published batches that are not applied yet.'
              runbook_url: 'docs/runbook.md#kvindexstreamlags'
              summary: 'a/0 is 10000 ms behind'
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
        alertname: KvindexEngineWithoutEvents
        exp_alerts:
          - exp_labels:
              dp_rank: '0'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
              worker: 'a'
            exp_annotations:
              description: 'The engine is loading, idle since its start, or does not publish KV events.'
              runbook_url: 'docs/runbook.md#kvindexenginewithoutevents'
              summary: 'a/0 has published no event for 30 minutes'
  - name: two gaps within 10 minutes
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_gaps_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x20 2x40'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexGapsUnfilled
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The affected blocks are removed or marked suspect, depending on gap_policy.'
              runbook_url: 'docs/runbook.md#kvindexgapsunfilled'
              summary: '2 gaps in event streams could not be filled'
  - name: one replay per minute fails
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_replays_failed_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexReplaysFail
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Lost batches cannot be requested again from the engines.'
              runbook_url: 'docs/runbook.md#kvindexreplaysfail'
              summary: '10 replays failed'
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
        alertname: KvindexEventsUnreadable
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'These events are skipped, so matches can be too short.'
              runbook_url: 'docs/runbook.md#kvindexeventsunreadable'
              summary: 'Events of engines cannot be decoded'
  - name: a second publisher connected
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_extra_publishers_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x20 1x40'
      - series: 'kvindex_ingest_batches_of_another_rank_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexUnexpectedPublisher
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Two publishers use one endpoint, or the ports of data-parallel ranks are swapped.'
              runbook_url: 'docs/runbook.md#kvindexunexpectedpublisher'
              summary: 'Events of one engine arrive on the stream of another'
  - name: the hashes of two streams differ
    interval: 1m
    input_series:
      - series: 'kvindex_ingest_hash_checks{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="differs"}'
        values: '2x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexHashesDiffer
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Queries by engine hashes do not find the blocks of these engines.'
              runbook_url: 'docs/runbook.md#kvindexhashesdiffer'
              summary: 'The block hashes of 2 streams differ from their registered hash profile'
  - name: routers query other prompts than engines store
    interval: 1m
    input_series:
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="ok"}'
        values: '0+30x60'
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="prompt_mismatch"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexPromptMismatch
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              model: 'llama'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              description: "The router's matches are too short. Its chat template, tokenizer, salt or adapter differs from the engine's."
              runbook_url: 'docs/runbook.md#kvindexpromptmismatch'
              summary: 'Router and engines of llama see different prompts in 25% of the requests'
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
      - {eval_time: 2m, alertname: KvindexPullsFail, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexPullsFail
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              model: 'llama'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              description: "No request fails, but their first tokens come later. The engines may not reach each other's peer tiers."
              runbook_url: 'docs/runbook.md#kvindexpullsfail'
              summary: '25% of the pulls between the engines of llama fail or are slow'
  - name: engines serve prompts without events
    interval: 1m
    input_series:
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="ok"}'
        values: '0+30x60'
      - series: 'kvindex_prompt_checks_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="llama",result="stale_stream"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexServedPromptsMissing
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              model: 'llama'
              namespace: 'ai-inference'
              severity: 'warning'
              tenant: 'default'
            exp_annotations:
              description: "Engines serve prompts, but their streams deliver no events for them."
              runbook_url: 'docs/runbook.md#kvindexservedpromptsmissing'
              summary: 'The index lacks the events of 25% of the requests to llama'
  - name: the number of workers falls from four to one
    interval: 1m
    input_series:
      - series: 'kvindex_index_workers{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '4x30 1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: KvindexWorkerCountDropped
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The fleet was scaled in, or discovery no longer finds the engines.'
              runbook_url: 'docs/runbook.md#kvindexworkercountdropped'
              summary: 'The number of workers fell to 1, less than half of the previous number'
  - name: the API server denies access
    interval: 1m
    input_series:
      - series: 'kvindex_discovery_condition{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",condition="forbidden"}'
        values: '1x60'
      - series: 'kvindex_discovery_condition{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",condition="unreachable"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexDiscoveryProblem
        exp_alerts:
          - exp_labels:
              condition: 'forbidden'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Registered workers are kept. New engines are not registered.'
              runbook_url: 'docs/runbook.md#kvindexdiscoveryproblem'
              summary: 'Discovery reports the condition forbidden'
  - name: one node has half as many entries as the other
    interval: 1m
    input_series:
      - series: 'kvindex_index_entries{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '100000x60'
      - series: 'kvindex_index_entries{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '50000x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexIndexSizesDiffer
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: "The field freshness in match answers shows the age of a node's data."
              runbook_url: 'docs/runbook.md#kvindexindexsizesdiffer'
              summary: "The nodes' indexes differ in size: a node is behind or disconnected"
  - name: blocks are evicted continuously
    interval: 1m
    input_series:
      - series: 'kvindex_index_effects_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",effect="evicted"}'
        values: '0+600x60'
    alert_rule_test:
      - eval_time: 45m
        alertname: KvindexEvicting
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Matches for evicted blocks are too short.'
              runbook_url: 'docs/runbook.md#kvindexevicting'
              summary: 'Blocks are evicted to keep the index below its cap'
  - name: new blocks are rejected continuously
    interval: 1m
    input_series:
      - series: 'kvindex_index_effects_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",effect="refused"}'
        values: '0+600x60'
    alert_rule_test:
      - eval_time: 45m
        alertname: KvindexBlocksRefused
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'An engine exceeds a fixed limit of the index.'
              runbook_url: 'docs/runbook.md#kvindexblocksrefused'
              summary: 'New blocks are refused, so matches are too short'
  - name: watchers lose changes continuously
    interval: 1m
    input_series:
      - series: 'kvindex_watch_dropped_events_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0+60x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: KvindexWatchersLoseChanges
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The watchers read more slowly than changes occur.'
              runbook_url: 'docs/runbook.md#kvindexwatcherslosechanges'
              summary: 'Watchers lost 600 changes'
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
              runbook_url: 'docs/runbook.md#kvindexcertificateexpires'
              summary: 'The certificate of the public port at 10.0.0.1:9590 expires in 1d 0h 0m 0s'
  - name: a new certificate is rejected
    interval: 1m
    input_series:
      - series: 'kvindex_tls_reloads_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="peer",result="refused"}'
        values: '0x20 1x40'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexCertificateRefused
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              listener: 'peer'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'It uses the previous certificate until that expires.'
              runbook_url: 'docs/runbook.md#kvindexcertificaterefused'
              summary: '10.0.0.1:9590 rejected its new certificate for the peer port'
  - name: a peer is blocked
    interval: 1m
    input_series:
      - series: 'kvindex_degrade_state_current{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",peer="10.0.0.2:9591"}'
        values: '2x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexPeerUnreachable
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              peer: '10.0.0.2:9591'
              severity: 'warning'
            exp_annotations:
              description: 'Calls to this peer fail or time out.'
              runbook_url: 'docs/runbook.md#kvindexpeerunreachable'
              summary: '10.0.0.1:9590 cannot reach 10.0.0.2:9591'
  - name: a changed configuration file is rejected
    interval: 1m
    input_series:
      - series: 'kvindex_config_reloads_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",result="refused"}'
        values: '0x20 1x40'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexConfigRefused
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The node continues with the previous configuration.'
              runbook_url: 'docs/runbook.md#kvindexconfigrefused'
              summary: '10.0.0.1:9590 rejected its changed configuration'
  - name: a changed key has needed a restart for more than an hour
    interval: 1m
    input_series:
      - series: 'kvindex_config_waiting_keys{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: KvindexRestartRequired
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'info'
            exp_annotations:
              description: 'The node still uses their previous values.'
              runbook_url: 'docs/runbook.md#kvindexrestartrequired'
              summary: '1 changed settings at 10.0.0.1:9590 need a restart'
  - name: a static worker cannot be registered for 20 minutes
    interval: 1m
    input_series:
      - series: 'kvindex_workers_waiting{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",change="enter"}'
        values: '1x20 0x20'
    alert_rule_test:
      - eval_time: 18m
        alertname: KvindexStaticWorkersNotApplied
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Registering, removing or subscribing to them failed and is retried.'
              runbook_url: 'docs/runbook.md#kvindexstaticworkersnotapplied'
              summary: '1 static workers at 10.0.0.1:9590 differ from the configuration file'
      - {eval_time: 35m, alertname: KvindexStaticWorkersNotApplied, exp_alerts: []}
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
              runbook_url: 'docs/runbook.md#kvindexshardwithoutleader'
              summary: 'Shard 3 has no leader'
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
              runbook_url: 'docs/runbook.md#kvindexanswersold'
              summary: 'Local answers of 10.0.0.1:9590 are 1.8M ms out of date'
  - name: one node differs in one shard
    interval: 1m
    input_series:
      - series: 'kvindex_shard_diverged{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="3"}'
        values: '0x10 1x50'
      - series: 'kvindex_shard_diverged{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="4"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 5m
        alertname: KvindexNodesDiverged
        exp_alerts: []
      - eval_time: 30m
        alertname: KvindexNodesDiverged
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
              shard: '3'
            exp_annotations:
              description: 'Nodes that applied the same entries have different digests, and have not repaired this yet.'
              runbook_url: 'docs/runbook.md#kvindexnodesdiverged'
              summary: 'Nodes hold different data of shard 3'
  - name: one node copies a shard
    interval: 1m
    input_series:
      - series: 'kvindex_shard_copies_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x10 1x50'
    alert_rule_test:
      - eval_time: 5m
        alertname: KvindexShardCopied
        exp_alerts: []
      - eval_time: 20m
        alertname: KvindexShardCopied
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The node repairs itself, but the cause is a bug.'
              runbook_url: 'docs/runbook.md#kvindexshardcopied'
              summary: '10.0.0.1:9590 differed from the other nodes and copied a shard'
  - name: two new terms per minute
    interval: 1m
    input_series:
      - series: 'kvindex_shard_term{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",shard="3"}'
        values: '1+2x60'
      - series: 'kvindex_shard_term{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590",shard="3"}'
        values: '1+2x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: KvindexFrequentElections
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Heartbeats arrive late: nodes are overloaded, or the network between them is slow.'
              runbook_url: 'docs/runbook.md#kvindexfrequentelections'
              summary: 'A shard changes its leader repeatedly'
  - name: two failed proposals per minute
    interval: 1m
    input_series:
      - series: 'kvindex_proposals_failed_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0+2x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexProposalsFail
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Changes wait for a leader or a majority.'
              runbook_url: 'docs/runbook.md#kvindexproposalsfail'
              summary: '20 proposals failed within ten minutes'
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
        alertname: KvindexVotersMissing
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'If another node fails, the cluster may lose its majority.'
              runbook_url: 'docs/runbook.md#kvindexvotersmissing'
              summary: 'Only 2 nodes are voters, fewer than cluster.size'
  - name: nearly all commits take between 0.25 and 0.5 s
    interval: 1m
    input_series:
      - series: 'kvindex_log_commit_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",le="0.25"}'
        values: '0+1x60'
      - series: 'kvindex_log_commit_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",le="0.5"}'
        values: '0+600x60'
      - series: 'kvindex_log_commit_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",le="+Inf"}'
        values: '0+600x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexLogSlow
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The disk is slow and delays all shards that this node leads.'
              runbook_url: 'docs/runbook.md#kvindexlogslow'
              summary: 'Log commits at 10.0.0.1:9590 take 497.5ms (p99)'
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
              runbook_url: 'docs/runbook.md#kvindexdiskfails'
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
              runbook_url: 'docs/runbook.md#kvindexdiskfills'
              summary: 'Only 5% of the data disk of 10.0.0.1:9590 is free'
  - name: three starts within 30 minutes
    interval: 1m
    input_series:
      - series: 'process_cpu_seconds_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '50x10 2x3 1x3 0x40'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexRestarts
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The process exits or is killed repeatedly.'
              runbook_url: 'docs/runbook.md#kvindexrestarts'
              summary: '10.0.0.1:9590 started 3 times within half an hour'
  - name: 90 % of the file descriptors are in use
    interval: 1m
    input_series:
      - series: 'process_open_fds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '900x60'
      - series: 'process_max_fds{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '1000x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexFileDescriptorsLow
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'With none left, the node cannot accept connections.'
              runbook_url: 'docs/runbook.md#kvindexfiledescriptorslow'
              summary: '10.0.0.1:9590 uses 90% of its file descriptors'
  - name: a node lacks descriptors for twelve streams
    interval: 1m
    input_series:
      - series: 'kvindex_streams_unfollowed{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '12x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: KvindexStreamsUnfollowed
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: "The node's limit of open files is too low for the registered workers."
              runbook_url: 'docs/runbook.md#kvindexstreamsunfollowed'
              summary: '10.0.0.1:9590 does not follow 12 event streams'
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
        alertname: KvindexReadyEngineWithoutEvents
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: "Check that KV events are enabled and that the nodes can reach the engines' ports."
              runbook_url: 'docs/runbook.md#kvindexreadyenginewithoutevents'
              summary: '2 engines are ready but have published no events'
  - name: a decode engine publishes events
    interval: 1m
    input_series:
      - series: 'kvindex_discovery_engines{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",state="emitting_decode"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexDecodeEnginePublishes
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Their prefix cache is on, so routers may choose them for a prefix.'
              runbook_url: 'docs/runbook.md#kvindexdecodeenginepublishes'
              summary: '1 decode engines publish KV events'
  - name: no node runs discovery
    interval: 1m
    input_series:
      - series: 'kvindex_discovery_active{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x60'
      - series: 'kvindex_discovery_active{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.2:9590"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexDiscoveryInactive
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Discovery runs on the leader of shard 0, and this shard has no leader.'
              runbook_url: 'docs/runbook.md#kvindexdiscoveryinactive'
              summary: 'No node runs discovery'
  - name: a changed access file is rejected
    interval: 1m
    input_series:
      - series: 'kvindex_access_reloads_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",result="refused"}'
        values: '0x20 1x40'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvindexAccessFileRefused
        exp_alerts:
          - exp_labels:
              instance: '10.0.0.1:9590'
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The node continues with the previous file. Added and removed tokens have no effect yet.'
              runbook_url: 'docs/runbook.md#kvindexaccessfilerefused'
              summary: '10.0.0.1:9590 rejected its changed access file'
  - name: two calls per second without a valid token
    interval: 1m
    input_series:
      - series: 'kvindex_api_refused_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",reason="unauthenticated"}'
        values: '0+120x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexUnauthenticatedCalls
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'A router uses an old token, or an unauthorized client tries to connect.'
              runbook_url: 'docs/runbook.md#kvindexunauthenticatedcalls'
              summary: '2 calls per second have no valid token'
  - name: half of one model's reservations are discounted, and a few of another's
    interval: 1m
    input_series:
      - series: 'kvindex_schedule_requests_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="a",reason="best_match"}'
        values: '0+240x60'
      - series: 'kvindex_schedule_rejected_claims_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="a",reason="discounted"}'
        values: '0+120x60'
      - series: 'kvindex_schedule_requests_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="b",reason="best_match"}'
        values: '0+6000x60'
      - series: 'kvindex_schedule_rejected_claims_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",tenant="default",model="b",reason="discounted"}'
        values: '0+120x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexClaimsRejected
        exp_alerts:
          - exp_labels:
              job: 'kvindex-peers'
              namespace: 'ai-inference'
              model: 'a'
              reason: 'discounted'
              severity: 'warning'
            exp_annotations:
              description: 'A caller reports requests that its engines do not have, or too many. Choices may be worse.'
              runbook_url: 'docs/runbook.md#kvindexclaimsrejected'
              summary: 'A router reports requests for a that the scheduler does not believe: 2.00 per second, discounted'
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
        alertname: KvindexPicksBlind
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Token ids or matches are missing, so requests miss cached prefixes.'
              runbook_url: 'docs/runbook.md#kvindexpicksblind'
              summary: '20% of the picks are blind'
  - name: the gateway ignores half of the picks
    interval: 1m
    input_series:
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="pick"}'
        values: '0+300x40'
      - series: 'kvindex_picker_served_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",by="other"}'
        values: '0+300x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexPicksIgnored
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'Other endpoints than the picked ones serve these requests.'
              runbook_url: 'docs/runbook.md#kvindexpicksignored'
              summary: 'The gateway ignores 50% of the picks'
  - name: a picker refuses every request, and has never picked
    interval: 1m
    input_series:
      - series: 'kvindex_picker_pick_duration_seconds_count{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '0x40'
      - series: 'kvindex_picker_refused_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="gateway_mode"}'
        values: '0+120x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvindexRequestsRefused
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              reason: 'gateway_mode'
              severity: 'critical'
            exp_annotations:
              description: 'Clients get errors for valid requests.'
              runbook_url: 'docs/runbook.md#kvindexrequestsrefused'
              summary: 'kvindex-picker refuses or ends 2 requests per second: gateway_mode'
  - name: an engine fails for a minute, and later for good
    interval: 1m
    input_series:
      - series: 'kvindex_picker_failing_engine{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",engine="10.0.2.7:8000",reason="errors"}'
        values: '_ 1 1 stale _x7 1x20'
    alert_rule_test:
      - {eval_time: 8m, alertname: KvindexEnginesFailing, exp_alerts: []}
      - eval_time: 20m
        alertname: KvindexEnginesFailing
        exp_alerts:
          - exp_labels:
              engine: '10.0.2.7:8000'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'kvindex-picker has ejected it. The other engines get its requests.'
              runbook_url: 'docs/runbook.md#kvindexenginesfailing'
              summary: 'The engine 10.0.2.7:8000 fails, hangs or is unreachable'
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
      - {eval_time: 3m, alertname: KvindexEngineRejectsRequests, exp_alerts: []}
      - eval_time: 20m
        alertname: KvindexEngineRejectsRequests
        exp_alerts:
          - exp_labels:
              engine: '10.0.2.7:8000'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'It answers with a status such as 400 or 401. If only this engine does, it has another API key or other flags.'
              runbook_url: 'docs/runbook.md#kvindexenginerejectsrequests'
              summary: 'The engine 10.0.2.7:8000 rejects 50% of its requests'
  - name: a picker loses its engines
    interval: 1m
    input_series:
      - series: 'kvindex_picker_available_endpoints{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '2x5 0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvindexNoEngineAvailable
        exp_alerts:
          - exp_labels:
              instance: '10.0.1.1:9003'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              description: 'No engine is ready, or all are ejected, asleep or drained.'
              runbook_url: 'docs/runbook.md#kvindexnoengineavailable'
              summary: '10.0.1.1:9003 has no available engine'
  - name: one picker fails, then the other; pickers are not nodes
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '1x5 0x40'
      - series: 'up{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.2:9003"}'
        values: '1x20 0x25'
    alert_rule_test:
      - eval_time: 15m
        alertname: KvindexRouterOrPickerDown
        exp_alerts:
          - exp_labels:
              instance: '10.0.1.1:9003'
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'warning'
            exp_annotations:
              description: 'The other replicas get its requests, if there are any.'
              runbook_url: 'docs/runbook.md#kvindexrouterorpickerdown'
              summary: '10.0.1.1:9003 of kvindex-picker cannot be scraped'
      - {eval_time: 15m, alertname: KvindexAllRoutersOrPickersDown, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexAllRoutersOrPickersDown
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              description: 'Without a router all requests fail. Without a picker they fail too, unless the gateway is set to FailOpen.'
              runbook_url: 'docs/runbook.md#kvindexallroutersorpickersdown'
              summary: 'No replica of kvindex-picker can be scraped'
      - {eval_time: 30m, alertname: KvindexNodeDown, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexAllDown, exp_alerts: []}
  - name: the last picker is deleted
    interval: 1m
    input_series:
      - series: 'up{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '1x5 stale'
    alert_rule_test:
      - eval_time: 10m
        alertname: KvindexAllRoutersOrPickersDown
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              description: 'Without a router all requests fail. Without a picker they fail too, unless the gateway is set to FailOpen.'
              runbook_url: 'docs/runbook.md#kvindexallroutersorpickersdown'
              summary: 'No replica of kvindex-picker can be scraped'
      - {eval_time: 70m, alertname: KvindexAllRoutersOrPickersDown, exp_alerts: []}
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
              job: 'kvindex-picker'
              model: 'a'
              namespace: 'ai-inference'
              severity: 'critical'
            exp_annotations:
              description: 'Clients get errors that their requests have not caused.'
              runbook_url: 'docs/runbook.md#kvindexrequestsfail'
              summary: '20% of the requests to a fail'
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
              runbook_url: 'docs/runbook.md#kvindexrequestswaitlong'
              summary: 'Requests to a wait 30s on average'
  - name: engines without KV events only inform
    interval: 1m
    input_series:
      - series: 'kvindex_picker_pick_duration_seconds_count{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003"}'
        values: '0+600x40'
      - series: 'kvindex_picker_blind_total{namespace="ai-inference",job="kvindex-picker",instance="10.0.1.1:9003",reason="not_indexed"}'
        values: '0+600x40'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvindexPicksBlind, exp_alerts: []}
      - eval_time: 30m
        alertname: KvindexEnginesNotIndexed
        exp_alerts:
          - exp_labels:
              job: 'kvindex-picker'
              namespace: 'ai-inference'
              severity: 'info'
            exp_annotations:
              description: 'The engines publish no KV events, or cannot render these requests. Requests succeed, but may miss cached prefixes.'
              runbook_url: 'docs/runbook.md#kvindexenginesnotindexed'
              summary: '100% of the picks are made without the index'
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
      - {eval_time: 30m, alertname: KvindexPicksBlind, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexPicksIgnored, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexEnginesNotIndexed, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexRequestsFail, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexRequestsRefused, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexNoEngineAvailable, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexRouterOrPickerDown, exp_alerts: []}
      - {eval_time: 30m, alertname: KvindexAllRoutersOrPickersDown, exp_alerts: []}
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
      - series: 'kvindex_tls_reloads_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",listener="public",result="taken"}'
        values: '0+1x150'
      - series: 'kvindex_degrade_state_current{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",peer="10.0.0.2:9591"}'
        values: '1x150'
      - series: 'kvindex_config_waiting_keys{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590"}'
        values: '0x150'
      - series: 'kvindex_config_reloads_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",result="taken"}'
        values: '0+1x150'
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
      - series: 'kvindex_log_commit_seconds_bucket{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",le="0.01"}'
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
      - series: 'kvindex_access_reloads_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",result="taken"}'
        values: '0+1x150'
      - series: 'kvindex_api_refused_total{namespace="ai-inference",job="kvindex-peers",instance="10.0.0.1:9590",reason="unauthenticated"}'
        values: '0+6x150'
    alert_rule_test:
      - {eval_time: 140m, alertname: KvindexNodeDown, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexAllDown, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexCallsFail, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexCallsRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexMatchSlow, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexConnectionsRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexStreamsSuspect, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexBlocksUnplaced, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexStreamLags, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexEngineWithoutEvents, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexGapsUnfilled, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexReplaysFail, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexEventsUnreadable, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexUnexpectedPublisher, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexHashesDiffer, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexPromptMismatch, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexServedPromptsMissing, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexWorkerCountDropped, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexDiscoveryProblem, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexIndexSizesDiffer, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexEvicting, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexBlocksRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexWatchersLoseChanges, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexCertificateExpires, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexCertificateRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexPeerUnreachable, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexConfigRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexRestartRequired, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexStaticWorkersNotApplied, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexShardWithoutLeader, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexAnswersOld, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexFrequentElections, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexProposalsFail, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexVotersMissing, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexLogSlow, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexDiskFails, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexDiskFills, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexRestarts, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexFileDescriptorsLow, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexStreamsUnfollowed, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexReadyEngineWithoutEvents, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexDecodeEnginePublishes, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexDiscoveryInactive, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexAccessFileRefused, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexUnauthenticatedCalls, exp_alerts: []}
      - {eval_time: 140m, alertname: KvindexClaimsRejected, exp_alerts: []}
