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
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: SCHED_NAME
              value: $(POD_NAME)
            - name: SCHED_DATA_DIR
              value: /var/lib/sched/data
            # The nodes' own addresses instead of the client service, so that the worker reaches the leader directly.
            - name: SCHED_JOIN
              value: {{ include "sched.nodes" (list . 7400) }}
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
            {{- include "sched.settings" $workers.settings | nindent 12 }}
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
{{- if $workers.autoscaling.enabled }}
---
# Scales the workers with the number of ready and running runs.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}-worker
  labels: {{- include "sched.workerLabels" . | nindent 4 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ .Release.Name }}-worker
  minReplicas: {{ $workers.autoscaling.minReplicas }}
  maxReplicas: {{ $workers.autoscaling.maxReplicas }}
  metrics:
    - type: External
      external:
        metric:
          name: sched_slots_wanted
          selector:
            matchLabels:
              job: {{ .Release.Name }}
        target:
          type: AverageValue
          averageValue: {{ $workers.slots | quote }}
  behavior:
    scaleDown:
      # Removing a worker ends the runs that are left after its drain. A short pause between runs is no reason.
      stabilizationWindowSeconds: {{ $workers.autoscaling.scaleDownAfterSeconds }}
      policies:
        - type: Pods
          value: 1
          periodSeconds: 60
{{- end }}
{{- end }}
