{{- if include "kvindex.usesIstio" . }}
{{- $metadata := include "kvindex.roleMetadata" (dict "root" . "role" "picker") | fromYaml }}
{{- $host := printf "%s.%s.svc.%s" $metadata.name .Release.Namespace .Values.clusterDomain }}
{{- if include "kvindex.pickerUsesTls" . }}
# Lets Istio's gateways call the pickers with HTTP/2 over TLS.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  host: {{ $host }}
  # For gateways in other namespaces, also if the mesh keeps rules private by default.
  exportTo: ["*"]
  trafficPolicy:
    portLevelSettings:
      - port: {number: 9002}
        tls: {mode: SIMPLE, insecureSkipVerify: true}
        connectionPool: {http: {h2UpgradePolicy: UPGRADE}}
{{- end }}
{{- range include "kvindex.gatewayNamespaces" . | fromJsonArray }}
---
# Istio gives its calls to a picker no authority, so Envoy sends the name of the cluster, `outbound|9002||HOST`, as the
# authority and as the TLS server name. That is no valid host name, and the picker's TLS and HTTP/2 libraries refuse it.
# This filter replaces the cluster's HTTP options, which drops `auto_sni` and `auto_san_validation`, and rewrites the
# authority.
#
# The rewrite can go once all supported releases of Istio set `authority` in the route's `envoy_grpc`; 1.31.0-rc.0 does
# not (pilot/pkg/networking/core/route/route.go). The whole filter can go once a DestinationRule can also set the
# stream window and the keepalive, which docs/router/production.md explains.
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata:
  # Releases of the same name in several namespaces can share a Gateway.
  name: {{ $metadata.name }}.{{ $.Release.Namespace }}
  namespace: {{ quote . }}
  labels:
    {{- toYaml $metadata.labels | nindent 4 }}
spec:
  configPatches:
    - applyTo: CLUSTER
      match:
        context: GATEWAY
        cluster: {service: {{ $host }}, portNumber: 9002}
      patch:
        operation: MERGE
        value:
          typed_extension_protocol_options:
            envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
              "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
              explicit_http_config:
                http2_protocol_options:
                  initial_stream_window_size: 262144
                  connection_keepalive: {interval: 2s, timeout: 5s}
              http_filters:
                - name: envoy.filters.http.lua
                  typed_config:
                    "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                    default_source_code:
                      inline_string: |
                        function envoy_on_request(request)
                          request:headers():replace(":authority", "{{ $host }}")
                        end
                - name: envoy.filters.http.upstream_codec
                  typed_config:
                    "@type": type.googleapis.com/envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec
{{- end }}
{{- end }}
