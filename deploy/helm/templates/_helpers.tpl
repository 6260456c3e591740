{{- define "sched.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "sched.selector" -}}
app.kubernetes.io/name: sched
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "sched.workerSelector" -}}
app.kubernetes.io/name: sched-worker
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "sched.common" -}}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "sched.labels" -}}
{{ include "sched.selector" . }}
{{ include "sched.common" . }}
{{- end }}

{{- define "sched.workerLabels" -}}
{{ include "sched.workerSelector" . }}
{{ include "sched.common" . }}
{{- end }}

{{- define "sched.podName" -}}
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: POD_NAMESPACE
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
- name: SCHED_NAME
  value: $(POD_NAME)
{{- end }}

{{/* Settings as environment variables. Helm reads all numbers of a values file as floating point, and would print 1e+06. */}}
{{- define "sched.settings" -}}
{{- range $name, $value := . }}
- name: SCHED_{{ upper $name }}
  {{- if kindIs "slice" $value }}
  value: {{ join "," $value | quote }}
  {{- else if kindIs "float64" $value }}
  value: {{ toJson $value | quote }}
  {{- else }}
  value: {{ toString $value | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Where a pod runs. */}}
{{- define "sched.place" -}}
{{- with .priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "sched.podSecurity" -}}
runAsNonRoot: true
runAsUser: 7400
runAsGroup: 7400
fsGroup: 7400
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "sched.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: ["ALL"]
{{- end }}
