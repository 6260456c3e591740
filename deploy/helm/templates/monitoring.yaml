{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "sched.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # The name of the scrape job is that of the release.
  jobLabel: app.kubernetes.io/instance
  # This service also lists nodes that are not ready, because they know no leader.
  selector:
    matchLabels: {{- include "sched.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: client
      path: /metrics
      scheme: https
      # Otherwise the namespace of Kubernetes replaces that of a task.
      honorLabels: true
      interval: {{ .Values.serviceMonitor.interval }}
      authorization:
        credentials:
          name: {{ .Values.serviceMonitor.tokenSecret }}
          key: token
      tlsConfig:
        # Every node of every cluster has this name. The Secret also contains the certificate of this cluster.
        serverName: sched.internal
        ca:
          secret:
            name: {{ .Values.serviceMonitor.tokenSecret }}
            key: ca.crt
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "sched.labels" . | fromYaml) .Values.prometheusRule.labels | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/rules.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{- merge (include "sched.labels" . | fromYaml) .Values.dashboard.labels | toYaml | nindent 4 }}
data:
  sched.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
