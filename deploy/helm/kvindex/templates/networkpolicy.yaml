{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $own := dict "podSelector" (dict "matchLabels" (include "kvindex.selectorLabels" . | fromYaml)) }}
{{- $isNodeInside := include "kvindex.isNodeInside" . }}
{{- if not $isNodeInside }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "kvindex.selectorLabels" . | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  ingress:
    {{- if .Values.cluster.enabled }}
    # Peers can change everything, so only nodes of this release may connect.
    - from:
        {{- toYaml (list $own) | nindent 8 }}
      ports:
        - {port: peers, protocol: TCP}
    {{- end }}
    {{- with $policy.clients }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: http, protocol: TCP}
    {{- end }}
    {{- range include "kvindex.roles" . | fromJsonArray }}
    - from:
        - podSelector: {matchLabels: {{ include (printf "kvindex.%sLabels" .) $ | fromYaml | toJson }}}
      ports:
        - {port: http, protocol: TCP}
    {{- end }}
    {{- with $policy.monitoring }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: metrics, protocol: TCP}
    {{- end }}
    {{- with $policy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  egress:
    {{- include "kvindex.dnsEgress" . | nindent 4 }}
    {{- if .Values.cluster.enabled }}
    - to:
        {{- toYaml (list $own) | nindent 8 }}
      ports:
        - {port: peers, protocol: TCP}
        # For commands that are run in a pod and name another node.
        - {port: http, protocol: TCP}
    {{- end }}
    {{- include "kvindex.nodeEgress" . | nindent 4 }}
    {{- with .Values.tracing.endpoint }}{{ include "kvindex.tracesEgress" . | nindent 4 }}{{ end }}
    {{- with $policy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .Values.router.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvindex.roleMetadata" (dict "root" . "role" "router") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "kvindex.routerLabels" . | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  ingress:
    - ports:
        - {port: http, protocol: TCP}
      {{- /* Other types of Service are for clients outside the cluster, which no selector matches. */}}
      {{- if eq .Values.router.service.type "ClusterIP" }}
      from:
        {{- if not $policy.clients }}{{ fail "networkPolicy.clients is empty, so nothing could call the router: list its clients" }}{{ end }}
        {{- toYaml $policy.clients | nindent 8 }}
      {{- end }}
    {{- with $policy.monitoring }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: admin, protocol: TCP}
        {{- if $isNodeInside }}
        - {port: metrics, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with $policy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  egress:
    {{- include "kvindex.dnsEgress" . | nindent 4 }}
    {{- if $isNodeInside }}
    {{- include "kvindex.nodeEgress" . | nindent 4 }}
    {{- else }}
    # The index. Routers connect to the pods, so this is not service.port.
    - to:
        {{- toYaml (list $own) | nindent 8 }}
      ports:
        - {port: 9590, protocol: TCP}
    # Engines and their proxies.
    - to:
        {{- include "kvindex.enginePeers" . | nindent 8 }}
      ports:
        {{- include "kvindex.httpPorts" .Values.router.enginePorts | trim | nindent 8 }}
    {{- end }}
    {{- with .Values.tracing.endpoint }}{{ include "kvindex.tracesEgress" . | nindent 4 }}{{ end }}
    {{- with $policy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .Values.picker.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvindex.roleMetadata" (dict "root" . "role" "picker") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "kvindex.pickerLabels" . | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  ingress:
    - from:
        {{- required "networkPolicy.gateways must list the pods that may call the pickers" $policy.gateways | toYaml | nindent 8 }}
        {{- range include "kvindex.gatewayNamespaces" . | fromJsonArray }}
        {{- if ne . $.Release.Namespace }}
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}}
        {{- end }}
        {{- end }}
      ports:
        - {port: ext-proc, protocol: TCP}
    {{- with $policy.monitoring }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: admin, protocol: TCP}
    {{- end }}
  egress:
    {{- include "kvindex.dnsEgress" . | nindent 4 }}
    # The index. Pickers connect to the pods, so this is not service.port.
    - to:
        {{- toYaml (list $own) | nindent 8 }}
      ports:
        - {port: 9590, protocol: TCP}
    # Engines: tokenizer and metrics.
    - to:
        - podSelector: {}
        {{- range $policy.engineCIDRs }}
        - ipBlock: {cidr: {{ . | quote }}}
        {{- end }}
      ports:
        {{- include "kvindex.poolPorts" . | trim | nindent 8 }}
    {{- include "kvindex.apiServerEgress" . | nindent 4 }}
    {{- with .Values.tracing.endpoint }}{{ include "kvindex.tracesEgress" . | nindent 4 }}{{ end }}
    {{- with $policy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
{{- define "kvindex.nodeEgress" -}}
# Engines: events, replay and their API.
- to:
    {{- include "kvindex.enginePeers" . | nindent 4 }}
  ports:
    {{- range .Values.networkPolicy.enginePorts }}
    - {port: {{ .from }}, endPort: {{ .to }}, protocol: TCP}
    {{- end }}
    {{- if .Values.router.enabled }}{{ include "kvindex.httpPorts" .Values.router.enginePorts | trim | nindent 4 }}{{ end }}
    {{- if .Values.picker.enabled }}{{ include "kvindex.poolPorts" . | trim | nindent 4 }}{{ end }}
{{- if include "kvindex.discovers" . }}
{{ include "kvindex.apiServerEgress" . }}
{{- end }}
{{- end -}}
{{/* The ports of a list; any port if it is empty. */}}
{{- define "kvindex.httpPorts" -}}
{{- range . }}
- {port: {{ . }}, protocol: TCP}
{{- else }}
- {protocol: TCP}
{{- end }}
{{- end -}}
{{/* The chart knows the ports of a pool only if it creates the pool. */}}
{{- define "kvindex.poolPorts" -}}
{{- $pool := .Values.picker.inferencePool -}}
{{- include "kvindex.httpPorts" (ternary $pool.targetPorts list (not (empty $pool.selector))) -}}
{{- end -}}
{{- define "kvindex.tracesEgress" -}}
# Traces.
- ports:
    - {port: {{ regexFind ":[0-9]+(/|$)" . | trimAll ":/" | default "80" }}, protocol: TCP}
{{- end -}}
{{- define "kvindex.dnsEgress" -}}
# DNS at any address, because node-local DNS caches are not pods. OpenShift's DNS pods listen on 5353.
- ports:
    - {port: 53, protocol: UDP}
    - {port: 53, protocol: TCP}
    - {port: 5353, protocol: UDP}
    - {port: 5353, protocol: TCP}
{{- end -}}
{{- define "kvindex.apiServerEgress" -}}
# The API server, which no pod selector matches.
- ports:
    {{- range .Values.networkPolicy.apiServer.ports }}
    - {port: {{ . }}, protocol: TCP}
    {{- end }}
  {{- with .Values.networkPolicy.apiServer.cidrs }}
  to:
    {{- range . }}
    - ipBlock: {cidr: {{ . | quote }}}
    {{- end }}
  {{- end }}
{{- end -}}
{{- define "kvindex.enginePeers" -}}
{{- $watched := default .Release.Namespace (dig "discovery" "namespace" "" .Values.config) -}}
{{- if eq $watched "*" -}}
- namespaceSelector: {}
{{- else if eq $watched .Release.Namespace -}}
- podSelector: {}
{{- else -}}
- namespaceSelector:
    matchLabels:
      kubernetes.io/metadata.name: {{ $watched }}
{{- end }}
{{- range .Values.networkPolicy.engineCIDRs }}
- ipBlock: {cidr: {{ . | quote }}}
{{- end }}
{{- end -}}
