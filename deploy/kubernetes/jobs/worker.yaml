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
      # Nothing else runs in these pods, so no task can read the token or the cluster key.
      automountServiceAccountToken: true
      # Only commands need root.
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
      containers:
        - name: worker
          command: ["/usr/local/bin/schedworker"]
          securityContext:
            capabilities:
              add: []
          env:
            - name: SCHED_DATA_DIR
              value: /var/lib/sched/data
            - name: SCHED_ALLOW_ACTIONS
              value: kubernetes
            - name: SCHED_KUBERNETES
              value: sched-jobs
            # A worker only watches its Jobs.
            # Each pod has a new name, so tasks for each worker must not wait for the old ones.
            - name: SCHED_TEMPORARY
              value: "true"
            - name: SCHED_SLOTS
              value: "100"
