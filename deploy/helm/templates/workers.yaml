{{- if .Values.workers.enabled }}
{{- $workers := .Values.workers }}
# Each pod is a new worker, with a data folder that is deleted with the pod. If a pod dies without a clean shutdown, its runs start again on other
# workers.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-worker
  labels: {{- include "sched.workerLabels" . | nindent 4 }}
spec:
  {{- if not $workers.autoscaling.enabled }}
  replicas: {{ $workers.replicas }}
  {{- end }}
  selector:
    matchLabels: {{- include "sched.workerSelector" . | nindent 6 }}
  strategy:
    type: RollingUpdate
    rollingUpdate:
      # The new pod accepts runs before the old one stops accepting them.
      maxUnavailable: 0
      maxSurge: 1
  template:
    metadata:
      labels: {{- include "sched.workerLabels" . | nindent 8 }}
      {{- with $workers.annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      # The drain, the grace period of the remaining runs, and the time to sign off from the cluster.
      terminationGracePeriodSeconds: {{ add $workers.drainSeconds 30 }}
      # The pod's first process collects processes that lose their parent.
      shareProcessNamespace: true
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext: {{- include "sched.podSecurity" . | nindent 8 }}
      {{- include "sched.place" $workers | nindent 6 }}
      containers:
        - name: worker
          image: {{ include "sched.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # It opens no port. `schedcli workers` shows its health.
          command: ["/usr/local/bin/schedworker"]
          env:
            {{- include "sched.podName" . | nindent 12 }}
            - name: SCHED_DATA_DIR
              value: /var/lib/sched/data
            - name: SCHED_JOIN
              value: {{ .Release.Name }}.$(POD_NAMESPACE).svc:7400
            - name: SCHED_SLOTS
              value: {{ $workers.slots | quote }}
            - name: SCHED_DRAIN_MS
              value: {{ mul $workers.drainSeconds 1000 | quote }}
            {{- with $workers.labels }}
            - name: SCHED_LABELS
              value: {{ $labels := list }}{{ range $name, $value := . }}{{ $labels = append $labels (printf "%s=%s" $name $value) }}{{ end }}{{ join "," $labels | quote }}
            {{- end }}
            # Read again for each connection, so that the token can be replaced.
            - name: SCHED_TOKEN_FILE
              value: /run/secrets/sched/token
            {{- with $workers.settings }}
            {{- include "sched.settings" . | trim | nindent 12 }}
            {{- end }}
            {{- with $workers.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources: {{- toYaml $workers.resources | nindent 12 }}
          securityContext: {{- include "sched.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/sched
            - name: tmp
              mountPath: /tmp
            - name: token
              mountPath: /run/secrets/sched
              readOnly: true
      volumes:
        - name: token
          secret:
            secretName: {{ $workers.tokenSecret }}
            defaultMode: 288 # 0440, which not every tool reads as octal
        - name: data
          emptyDir: {}
        - name: tmp
          emptyDir: {}
{{- end }}
