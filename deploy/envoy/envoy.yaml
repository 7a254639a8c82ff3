# Envoy in front of `kvindex picker serve --plaintext --fallbacks 1`, without Kubernetes. List your engines in the
# cluster `engines`. Tested with Envoy 1.40. `kvindex picker try` and the tests use this file.
static_resources:
  listeners:
    - name: gateway
      address: {socket_address: {address: 127.0.0.1, port_value: 10100}}
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: gateway
                stream_idle_timeout: 0s   # a response that is not streamed can take hours; the picker has the deadlines
                route_config:
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          # Envoy retries only a request that it has kept. This is the picker's own limit, 64 MiB.
                          request_body_buffer_limit: 67108864
                          route:
                            cluster: engines
                            timeout: 0s   # responses are streamed for minutes
                            # `5xx` includes failed connections and resets. There is no timeout for a try, because
                            # Envoy cannot tell a long prefill from an engine that hangs. The picker ejects those.
                            retry_policy: {retry_on: "5xx,retriable-status-codes", retriable_status_codes: [404, 429]}
                http_filters:
                  - name: envoy.filters.http.ext_proc
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
                      grpc_service: {envoy_grpc: {cluster_name: picker}}
                      processing_mode:
                        request_body_mode: FULL_DUPLEX_STREAMED
                        request_trailer_mode: SEND
                        # NONE saves CPU time, and hides tokens and errors of streams from the picker: docs/router/picker.md.
                        response_body_mode: FULL_DUPLEX_STREAMED
                        response_trailer_mode: SEND
                      metadata_options:
                        forwarding_namespaces: {untyped: [envoy.lb, envoy.lb.subset_hint]}
                        receiving_namespaces: {untyped: [envoy.lb]}
                  # One retry, so that a request that crashes engines reaches only two. None without a fallback: it
                  # would go to any engine, even a drained or sleeping one.
                  - name: limit_retries
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                      default_source_code:
                        inline_string: |
                          function envoy_on_request(request)
                            local pick = request:streamInfo():dynamicMetadata():get("envoy.lb") or {}
                            local _, commas = (pick["x-gateway-destination-endpoint"] or ""):gsub(",", "")
                            request:headers():replace("x-envoy-max-retries", math.min(commas, 1))
                          end
                  - name: router
                    typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
  clusters:
    - name: engines
      type: STRICT_DNS
      dns_lookup_family: V4_PREFERRED
      load_assignment:
        cluster_name: engines
        endpoints:
          # Every engine that the picker knows, by IP address or name. One name may stand for many engines.
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8000}}}
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8001}}}
      connect_timeout: 2s
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: {http_protocol_options: {}}
          # vLLM and SGLang close an idle connection after 5 s, and reset a request that arrives at that moment.
          common_http_protocol_options: {idle_timeout: 4s}
      circuit_breakers: {thresholds: [{max_connections: 40000, max_pending_requests: 40000, max_requests: 40000, max_retries: 40000}]}
      load_balancing_policy:
        policies:
          - typed_extension_config:
              name: override_host
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.override_host.v3.OverrideHost
                # The pick, and then its fallbacks. Unlike a header, metadata cannot come from a client.
                override_host_sources: [{metadata: {key: envoy.lb, path: [{key: x-gateway-destination-endpoint}]}}]
                # Tells the picker which engine has served, so that it notices when its pick has failed.
                selected_host_key: {key: envoy.lb, path: [{key: x-gateway-destination-endpoint-served}]}
                # For a pick that is not listed above. The picker logs and counts such requests.
                fallback_policy:
                  policies:
                    - typed_extension_config:
                        name: round_robin
                        typed_config: {"@type": type.googleapis.com/envoy.extensions.load_balancing_policies.round_robin.v3.RoundRobin}
    - name: picker
      circuit_breakers: {thresholds: [{max_connections: 40000, max_pending_requests: 40000, max_requests: 40000}]}
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options:
              # Also the most that Envoy buffers for a stream that the picker has paused, before it pauses the engine.
              initial_stream_window_size: 262144
              # Ends the streams of a frozen picker after at most 7 s. They would otherwise wait without a limit.
              connection_keepalive: {interval: 2s, timeout: 5s}
      health_checks:
        - {grpc_health_check: {service_name: readiness}, interval: 1s, no_traffic_interval: 1s, timeout: 5s, healthy_threshold: 1, unhealthy_threshold: 1}
      common_lb_config: {healthy_panic_threshold: {value: 0}}
      load_assignment:
        cluster_name: picker
        endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 9002}}}}]}]
