{{- if and .Values.podDisruptionBudget.enabled .Values.cluster.enabled (gt (int .Values.replicaCount) 2) (not (include "kvindex.isNodeInside" .)) }}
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
{{- range $role := include "kvindex.roles" . | fromJsonArray }}
{{- if and $.Values.podDisruptionBudget.enabled (gt (int (get $.Values $role).replicaCount) 1) }}
---
# Only one {{ $role }} at a time, because no request is served without one.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvindex.roleMetadata" (dict "root" $ "role" $role) | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include (printf "kvindex.%sLabels" $role) $ | nindent 6 }}
{{- end }}
{{- end }}
