{{- if not (include "kvindex.isNodeInside" .) -}}
{{- $public := include "kvindex.publicSecret" . -}}
{{- $peer := include "kvindex.peerSecret" . -}}
{{- $access := include "kvindex.accessSecret" . -}}
{{- $fullname := include "kvindex.fullname" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "") | nindent 2 }}
spec:
  serviceName: {{ include "kvindex.peersName" . }}
  replicas: {{ .Values.replicaCount }}
  # A new cluster needs all its first nodes at once, so pods must not wait for each other. Updates are still sequential.
  podManagementPolicy: Parallel
  {{- if .Values.persistence.enabled }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .Values.persistence.whenDeleted }}
    # A node that is added again after scaling down reuses its data.
    whenScaled: Retain
  {{- end }}
  selector:
    matchLabels:
      {{- include "kvindex.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kvindex.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kvindex/restart-when-changed: {{ include "kvindex.restartSum" . }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "kvindex.serviceAccountName" . }}
      # Only discovery uses the API server.
      automountServiceAccountToken: {{ if include "kvindex.discovers" . }}true{{ else }}false{{ end }}
      # For a Service called kvindex, Kubernetes would set KVINDEX_* variables, which look like settings of the node.
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: {{ add .Values.preStopSeconds (int (include "kvindex.drainSeconds" .)) .Values.handOverSeconds }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- $siblings := dict "labelSelector" (dict "matchLabels" (include "kvindex.selectorLabels" . | fromYaml)) }}
      {{- include "kvindex.placement" (dict "root" . "siblings" $siblings) | nindent 6 }}
      containers:
        - name: kvindex
          image: {{ include "kvindex.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: ["serve"]
          env:
            - name: KVINDEX_CONFIG
              value: /etc/kvindex/node/kvindex.toml
            {{- if .Values.cluster.enabled }}
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # A recreated pod has a new address but the same name, by which it rejoins the cluster.
            - name: KVINDEX_CLUSTER_ADVERTISE
              value: $(POD_NAME).{{ include "kvindex.peersHost" . }}:9591
            - name: KVINDEX_ADVERTISE
              value: $(POD_NAME).{{ include "kvindex.peersHost" . }}:9590
            {{- end }}
            {{- with include "kvindex.securityEnv" . }}{{ trim . | nindent 12 }}{{ end }}
            {{- if .Values.tls.certManager.enabled }}
            # For commands in the pod, such as kubectl exec ... -- kvindex workers.
            - name: KVINDEX_SERVER
              value: https://127.0.0.1:9590
            - name: KVINDEX_CA
              value: /etc/kvindex/tls/public/ca.crt
            - name: KVINDEX_SERVER_NAME
              value: {{ include "kvindex.serviceName" . }}.{{ .Release.Namespace }}.svc
            {{- end }}
            {{- if .Values.tracing.endpoint }}{{ include "kvindex.tracingEnv" . | nindent 12 }}{{ end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: http
              containerPort: 9590
            {{- if .Values.cluster.enabled }}
            - name: peers
              containerPort: 9591
            {{- end }}
            - name: metrics
              containerPort: {{ .Values.metrics.port }}
          # Loading a large index from disk takes time; /healthz already responds.
          startupProbe:
            {{- include "kvindex.probe" (dict "root" . "path" "/healthz") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            {{- include "kvindex.probe" (dict "root" . "path" "/healthz") | nindent 12 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{- include "kvindex.probe" (dict "root" . "path" "/readyz") | nindent 12 }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            preStop:
              # The image has no shell, so the kubelet sleeps.
              sleep:
                seconds: {{ .Values.preStopSeconds }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/kvindex/node
              readOnly: true
            {{- if include "kvindex.hasDataDir" . }}
            - name: data
              mountPath: /var/lib/kvindex
            {{- end }}
            {{- if $public }}
            - name: public-tls
              mountPath: /etc/kvindex/tls/public
              readOnly: true
            {{- end }}
            {{- if .Values.tls.public.clientCASecretName }}
            - name: client-ca
              mountPath: /etc/kvindex/tls/clients
              readOnly: true
            {{- end }}
            {{- if $peer }}
            - name: peer-tls
              mountPath: /etc/kvindex/tls/peer
              readOnly: true
            {{- end }}
            {{- if $access }}
            - name: access
              mountPath: /etc/kvindex/access
              readOnly: true
            {{- end }}
            {{- if .Values.engines.keySecretName }}
            - name: engine-key
              mountPath: /etc/kvindex/engine-key
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $fullname }}
        {{- if $public }}
        - name: public-tls
          secret:
            secretName: {{ $public }}
            defaultMode: 0440
        {{- end }}
        {{- with .Values.tls.public.clientCASecretName }}
        - name: client-ca
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- if $peer }}
        - name: peer-tls
          secret:
            secretName: {{ $peer }}
            defaultMode: 0440
        {{- end }}
        {{- with $access }}
        - name: access
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- with .Values.engines.keySecretName }}
        - name: engine-key
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- if and (include "kvindex.hasDataDir" .) (not .Values.persistence.enabled) }}
        - name: data
          emptyDir:
            sizeLimit: {{ .Values.persistence.size }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "kvindex.selectorLabels" . | nindent 10 }}
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
{{- end }}
