apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sched
  labels:
    app.kubernetes.io/name: sched
spec:
  replicas: 3
  serviceName: sched-peers
  # Start all pods at once: the cluster bootstraps only when all initial members are up, so none may wait for another to be ready.
  podManagementPolicy: Parallel
  # Update one pod at a time, each once the previous one knows a leader again.
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: sched
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sched
    spec:
      # At least SCHED_DRAIN_MS plus 20 s, to end the remaining runs and to transfer leadership.
      terminationGracePeriodSeconds: 60
      # The pod's first process collects processes that lose their parent.
      shareProcessNamespace: true
      enableServiceLinks: false
      serviceAccountName: sched
      # Only the init container has a token for the API of Kubernetes.
      automountServiceAccountToken: false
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
      initContainers:
        # Copies the cluster key from the Secret `sched-key`, and creates the Secret at the first start. A node that has stored the key
        # starts without the API.
        - name: key
          image: sched
          imagePullPolicy: IfNotPresent
          command:
            - /bin/sh
            - -ec
            - |
              [ -e /var/lib/sched/data/keys/cluster.key ] ||
                { umask 077; schednode key --kubernetes-secret sched-key > /run/sched/cluster.key; }
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
            limits:
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /var/lib/sched
              readOnly: true
            - name: key
              mountPath: /run/sched
            - name: api
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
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
            - name: SCHED_NAME
              value: $(POD_NAME)
            - name: SCHED_DATA_DIR
              value: /var/lib/sched/data
            - name: SCHED_LISTEN
              value: 0.0.0.0:7400
            - name: SCHED_PEER_LISTEN
              value: 0.0.0.0:7500
            # DNS names, not IP addresses: a pod keeps its name when it moves.
            - name: SCHED_ADVERTISE
              value: $(POD_NAME).sched-peers:7400
            - name: SCHED_PEER_ADVERTISE
              value: $(POD_NAME).sched-peers:7500
            # Used only by a node without data. Later changes have no effect.
            - name: SCHED_INITIAL_CLUSTER
              value: sched-0.sched-peers:7500,sched-1.sched-peers:7500,sched-2.sched-peers:7500
            # Read only by a node without a key.
            - name: SCHED_CLUSTER_KEY_FILE
              value: /run/sched/cluster.key
            # Commands cannot outlive their pod, so a node that stops waits this long for them.
            - name: SCHED_DRAIN_MS
              value: "30000"
          # Without TLS, the client port answers only these checks.
          #
          # Opening a large data folder or receiving a snapshot may take minutes. Do not restart the node during that time.
          startupProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 2
            failureThreshold: 300
          # Liveness does not require a quorum: restarting the remaining nodes would not help a cluster that has lost it.
          livenessProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready means that the node knows a leader.
          readinessProbe:
            httpGet:
              path: /readyz
              port: client
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
            limits:
              memory: 2Gi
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
            - name: key
              mountPath: /run/sched
              readOnly: true
      volumes:
        - name: tmp
          emptyDir: {}
        - name: key
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        - name: api
          projected:
            sources:
              - serviceAccountToken:
                  path: token
                  expirationSeconds: 3600
              - configMap:
                  name: kube-root-ca.crt
                  items:
                    - key: ca.crt
                      path: ca.crt
              - downwardAPI:
                  items:
                    - path: namespace
                      fieldRef:
                        fieldPath: metadata.namespace
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: sched
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
