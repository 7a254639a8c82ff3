{{/* Parts of the pods' definitions. */}}

{{/* Probes use the metrics port, because an overloaded public port would drop them, and may need a client certificate. */}}
{{- define "kvindex.probe" -}}
httpGet:
  path: {{ .path }}
  port: metrics
  {{- if include "kvindex.publicSecret" .root }}
  scheme: HTTPS
  {{- end }}
{{- end -}}

{{/* Where pods run. "siblings" selects the pods that should run apart: labelSelector, and optionally matchLabelKeys. */}}
{{- define "kvindex.placement" -}}
{{- $values := .root.Values -}}
{{- with $values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $affinity := deepCopy $values.affinity -}}
{{- if ne $values.podAntiAffinity "none" -}}
  {{- $affinity = mergeOverwrite (include "kvindex.antiAffinity" . | fromYaml) $affinity -}}
{{- end }}
{{- with $affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- if $values.topologySpread }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
    {{- toYaml .siblings | nindent 4 }}
{{- end }}
{{- end -}}

{{- define "kvindex.antiAffinity" -}}
podAntiAffinity:
  {{- if eq .root.Values.podAntiAffinity "hard" }}
  requiredDuringSchedulingIgnoredDuringExecution:
    - topologyKey: kubernetes.io/hostname
      {{- toYaml .siblings | nindent 6 }}
  {{- else }}
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        {{- toYaml .siblings | nindent 8 }}
  {{- end }}
{{- end -}}

{{/* OpenTelemetry's variables, for nodes and pickers. */}}
{{- define "kvindex.tracingEnv" -}}
- {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: {{ .Values.tracing.endpoint | quote }}}
- {name: OTEL_TRACES_SAMPLER, value: parentbased_traceidratio}
- {name: OTEL_TRACES_SAMPLER_ARG, value: {{ .Values.tracing.share | quote }}}
{{- end -}}
