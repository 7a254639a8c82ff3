{{- if and .Values.podDisruptionBudget.enabled .Values.cluster.enabled (gt (int .Values.replicaCount) 2) }}
# Only one pod at a time, because two of three nodes are needed to commit changes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "") | nindent 2 }}
spec:
  maxUnavailable: 1
  # A pod that is not ready may be evicted, because it does not contribute to the majority.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "kvindex.selectorLabels" . | nindent 6 }}
{{- end }}
{{- if and .Values.podDisruptionBudget.enabled .Values.picker.enabled (gt (int .Values.picker.replicaCount) 1) }}
---
# Only one picker at a time, because a gateway cannot route without one.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvindex.pickerMetadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "kvindex.pickerLabels" . | nindent 6 }}
{{- end }}
