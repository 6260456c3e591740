# The workers, as a part of the folder above and the base of jobs/.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: sched
resources:
  - deployment.yaml
images:
  - name: sched
    newTag: latest
