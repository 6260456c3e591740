# kubectl apply -k deploy/kubernetes
#
# Creates everything in the namespace `sched`. Use an overlay to change the image, the storage class or the resources.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: sched
resources:
  - namespace.yaml
  - nodes.yaml
  - workers
images:
  - name: sched
    newTag: latest
