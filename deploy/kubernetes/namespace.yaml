apiVersion: v1
kind: Namespace
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    # The workers run as root, to start commands as other users. The nodes also meet the level `restricted`.
    pod-security.kubernetes.io/enforce: baseline
