# Differences from the workers of workers/.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sched-job-worker
  labels:
    app.kubernetes.io/name: sched-job-worker
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: sched-job-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sched-job-worker
    spec:
      serviceAccountName: sched-job-worker
      # Nothing else runs in these pods, so no task can read the token.
      automountServiceAccountToken: true
      containers:
        - name: worker
          env:
            - name: SCHED_ALLOW_ACTIONS
              value: kubernetes
            - name: SCHED_KUBERNETES
              value: sched-jobs
            # A worker only watches its Jobs.
            - name: SCHED_SLOTS
              value: "100"
