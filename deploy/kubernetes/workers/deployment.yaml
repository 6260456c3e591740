# Written by deploy/kubernetes/generate.sh. Change deploy/helm instead.
---
# Each pod is a new worker, with a data folder that is deleted with the pod. If a pod dies without a clean shutdown, its runs start again on other
# workers.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sched-worker
  labels:
    app.kubernetes.io/name: sched-worker
    app.kubernetes.io/instance: sched
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: sched-worker
      app.kubernetes.io/instance: sched
  strategy:
    type: RollingUpdate
    rollingUpdate:
      # The new pod accepts runs before the old one stops accepting them.
      maxUnavailable: 0
      maxSurge: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sched-worker
        app.kubernetes.io/instance: sched
    spec:
      # The drain, the grace period of the remaining runs, and the time to sign off from the cluster.
      terminationGracePeriodSeconds: 60
      # The pod's first process collects processes that lose their parent.
      shareProcessNamespace: true
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: sched
          imagePullPolicy: IfNotPresent
          # It opens no port. `schedcli workers` shows its health.
          command: ["/usr/local/bin/schedworker"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: SCHED_NAME
              value: $(POD_NAME)
            - name: SCHED_DATA_DIR
              value: /var/lib/sched/data
            - name: SCHED_JOIN
              value: sched.$(POD_NAMESPACE).svc:7400
            - name: SCHED_SLOTS
              value: "16"
            - name: SCHED_DRAIN_MS
              value: "30000"
            # Read again for each connection, so that the token can be replaced.
            - name: SCHED_TOKEN_FILE
              value: /run/secrets/sched/token
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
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
            secretName: sched-worker
            defaultMode: 288 # 0440, which not every tool reads as octal
        - name: data
          emptyDir: {}
        - name: tmp
          emptyDir: {}
