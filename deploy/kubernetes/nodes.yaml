# Written by deploy/kubernetes/generate.sh. Change deploy/helm instead.
---
# Both ports authenticate their callers. This also keeps strangers from trying.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: sched
      app.kubernetes.io/instance: sched
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: sched
              app.kubernetes.io/instance: sched
      ports:
        - port: peer
        - port: client
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              sched-client: "true"
      ports:
        - port: client
---
# Drains and upgrades take one node at a time, because the others must be a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: sched
      app.kubernetes.io/instance: sched
---
# Lets the nodes read their number, and share the cluster key through a Secret.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
rules:
  - apiGroups: ["apps"]
    resources: ["statefulsets/scale"]
    resourceNames: ["sched"]
    verbs: ["get"]
  # Kubernetes cannot limit the right to create objects to one name.
  - apiGroups: [""]
    resources: ["secrets"]
    verbs: ["create"]
  - apiGroups: [""]
    resources: ["secrets"]
    resourceNames: ["sched-key"]
    verbs: ["get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sched
subjects:
  - kind: ServiceAccount
    name: sched
    namespace: sched
---
# The address for clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
  ports:
    - name: client
      port: 7400
      targetPort: client
---
# Lists all pods, also those that are not ready, for monitoring.
apiVersion: v1
kind: Service
metadata:
  name: sched-peers
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
---
# The address of one node. Unlike that of its pod, it never changes, so no cache of names can be out of date. Each pod that can vote has one in
# advance, for `kubectl scale`.
apiVersion: v1
kind: Service
metadata:
  name: sched-0
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  # Nodes must find each other before one of them is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: sched-0
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
---
# The address of one node. Unlike that of its pod, it never changes, so no cache of names can be out of date. Each pod that can vote has one in
# advance, for `kubectl scale`.
apiVersion: v1
kind: Service
metadata:
  name: sched-1
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  # Nodes must find each other before one of them is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: sched-1
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
---
# The address of one node. Unlike that of its pod, it never changes, so no cache of names can be out of date. Each pod that can vote has one in
# advance, for `kubectl scale`.
apiVersion: v1
kind: Service
metadata:
  name: sched-2
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  # Nodes must find each other before one of them is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: sched-2
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
---
# The address of one node. Unlike that of its pod, it never changes, so no cache of names can be out of date. Each pod that can vote has one in
# advance, for `kubectl scale`.
apiVersion: v1
kind: Service
metadata:
  name: sched-3
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  # Nodes must find each other before one of them is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: sched-3
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
---
# The address of one node. Unlike that of its pod, it never changes, so no cache of names can be out of date. Each pod that can vote has one in
# advance, for `kubectl scale`.
apiVersion: v1
kind: Service
metadata:
  name: sched-4
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  # Nodes must find each other before one of them is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: sched-4
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
    app.kubernetes.io/instance: sched
spec:
  replicas: 3
  serviceName: sched-peers
  # The cluster bootstraps only when all initial members are up, so none may wait for another to be ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: sched
      app.kubernetes.io/instance: sched
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sched
        app.kubernetes.io/instance: sched
    spec:
      # 20 s to leave a set that has shrunk, 10 s for a backup, and 20 s to transfer leadership.
      terminationGracePeriodSeconds: 50
      enableServiceLinks: false
      serviceAccountName: sched
      automountServiceAccountToken: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # Avoid two nodes on one machine, because they would fail together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: sched
              app.kubernetes.io/instance: sched
      containers:
        - name: schednode
          image: sched
          imagePullPolicy: IfNotPresent
          args: ["run"]
          ports:
            - name: client
              containerPort: 7400
            - name: peer
              containerPort: 7500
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
            # The number of pods is not part of this template, so that a change of it restarts none.
            - name: SCHED_STATEFUL_SET
              value: sched
            - name: SCHED_DATA_DIR
              value: /var/lib/sched/data
            - name: SCHED_LISTEN
              value: 0.0.0.0:7400
            - name: SCHED_PEER_LISTEN
              value: 0.0.0.0:7500
            # The pod's own Service.
            - name: SCHED_ADVERTISE
              value: $(POD_NAME).$(POD_NAMESPACE).svc:7400
            - name: SCHED_PEER_ADVERTISE
              value: $(POD_NAME).$(POD_NAMESPACE).svc:7500
            - name: SCHED_WEB_NAMES
              value: "sched,sched.$(POD_NAMESPACE),sched.$(POD_NAMESPACE).svc,sched.$(POD_NAMESPACE).svc.cluster.local"
          terminationMessagePolicy: FallbackToLogsOnError
          # Without TLS, the client port answers only these checks. Opening a large data folder or receiving a snapshot may take minutes.
          startupProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 2
            failureThreshold: 300
          # A live node needs no quorum: restarting the remaining nodes would not help a cluster that has lost it.
          livenessProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A ready node votes and has caught up, so the cluster can lose another one.
          readinessProbe:
            httpGet:
              path: /readyz
              port: client
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 512Mi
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
      volumes:
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: sched
          app.kubernetes.io/instance: sched
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
