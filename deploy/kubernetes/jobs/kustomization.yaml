# Workers that run Kubernetes Jobs, and nothing else. They need the nodes of the folder above.
#
#   kubectl apply -k deploy/kubernetes/jobs
#   schedcli enqueue --kubernetes @job.yaml
#
# Jobs run in the namespace `sched-jobs`. To run them in another one, too, add it to SCHED_KUBERNETES in worker.yaml, and:
#
#   kubectl -n billing create rolebinding sched-jobs --clusterrole=sched-jobs --serviceaccount=sched:sched-job-worker
#
# Users who may submit such tasks can run pods there, and so read the Secrets of the namespace. Never use `sched`: it has the cluster key.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../workers
  - access.yaml
patches:
  - path: worker.yaml
    target:
      kind: Deployment
      name: sched-worker
    options:
      allowNameChange: true
