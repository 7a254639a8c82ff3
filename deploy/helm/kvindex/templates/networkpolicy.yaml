{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $own := dict "podSelector" (dict "matchLabels" (include "kvindex.selectorLabels" . | fromYaml)) }}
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
    {{- if .Values.picker.enabled }}
    - from:
        - podSelector: {matchLabels: {{ include "kvindex.pickerLabels" . | fromYaml | toJson }}}
      ports:
        - {port: http, protocol: TCP}
    {{- end }}
    {{- with $policy.monitoring }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: {{ include "kvindex.metricsPort" $ }}, protocol: TCP}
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
    # Engines: events, replay and tokenizer.
    - to:
        {{- include "kvindex.enginePeers" . | nindent 8 }}
      ports:
        {{- range $policy.enginePorts }}
        - {port: {{ .from }}, endPort: {{ .to }}, protocol: TCP}
        {{- end }}
    {{- if include "kvindex.discovers" . }}
    {{- include "kvindex.apiServerEgress" . | nindent 4 }}
    {{- end }}
    {{- with .Values.tracing.endpoint }}{{ include "kvindex.tracesEgress" . | nindent 4 }}{{ end }}
    {{- with $policy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- if .Values.picker.enabled }}
{{- $pool := .Values.picker.inferencePool }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvindex.pickerMetadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "kvindex.pickerLabels" . | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  ingress:
    - from:
        {{- required "networkPolicy.gateways must list the pods that may call the pickers" $policy.gateways | toYaml | nindent 8 }}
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
    # Engines: tokenizer and metrics. The chart knows their ports only if it creates the pool.
    - to:
        - podSelector: {}
        {{- range $policy.engineCIDRs }}
        - ipBlock: {cidr: {{ . | quote }}}
        {{- end }}
      ports:
        {{- if $pool.selector }}
        {{- range $pool.targetPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
        {{- else }}
        - {protocol: TCP}
        {{- end }}
    {{- include "kvindex.apiServerEgress" . | nindent 4 }}
    {{- with .Values.tracing.endpoint }}{{ include "kvindex.tracesEgress" . | nindent 4 }}{{ end }}
{{- end }}
{{- end }}
{{- define "kvindex.tracesEgress" -}}
# Traces.
- ports:
    - {port: {{ regexFind ":[0-9]+(/|$)" . | trimAll ":/" | default "80" }}, protocol: TCP}
{{- end -}}
{{- define "kvindex.dnsEgress" -}}
# DNS at any address, because node-local DNS caches are not pods.
- ports:
    - {port: 53, protocol: UDP}
    - {port: 53, protocol: TCP}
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
