{{- $workers := .Values.workers }}
{{- if and $workers.enabled $workers.autoscaling.enabled }}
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
