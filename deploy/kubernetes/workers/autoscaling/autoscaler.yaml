# Written by deploy/kubernetes/generate.sh. Change deploy/helm instead.
---
# Scales the workers with the number of ready and running runs.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: sched-worker
  labels:
    app.kubernetes.io/name: sched-worker
    app.kubernetes.io/instance: sched
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: sched-worker
  minReplicas: 2
  maxReplicas: 20
  metrics:
    - type: External
      external:
        metric:
          name: sched_slots_wanted
          selector:
            matchLabels:
              job: sched
        target:
          type: AverageValue
          averageValue: "16"
  behavior:
    scaleDown:
      # Removing a worker ends the runs that are left after its drain. A short pause between runs is no reason.
      stabilizationWindowSeconds: 600
      policies:
        - type: Pods
          value: 1
          periodSeconds: 60
