# The rights of workers that run Jobs. No other pod of the scheduler has them.
apiVersion: v1
kind: Namespace
metadata:
  name: sched-jobs
  labels:
    app.kubernetes.io/name: sched-job-worker
    pod-security.kubernetes.io/enforce: baseline
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sched-job-worker
  namespace: sched
  labels:
    app.kubernetes.io/name: sched-job-worker
automountServiceAccountToken: false
---
# Counts only in namespaces with a binding.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sched-jobs
  labels:
    app.kubernetes.io/name: sched-job-worker
rules:
  - apiGroups: ["batch"]
    resources: ["jobs"]
    verbs: ["create", "get", "delete"]
  - apiGroups: [""]
    resources: ["pods", "events"]
    verbs: ["list"]
  - apiGroups: [""]
    resources: ["pods/log"]
    verbs: ["get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sched-jobs
  namespace: sched-jobs
  labels:
    app.kubernetes.io/name: sched-job-worker
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sched-jobs
subjects:
  - kind: ServiceAccount
    name: sched-job-worker
    namespace: sched
