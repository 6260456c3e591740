apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "sched.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.nodes.replicas }}
  serviceName: {{ .Release.Name }}-peers
  # The cluster bootstraps only when all initial members are up, so none may wait for another to be ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {{- include "sched.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "sched.labels" . | nindent 8 }}
      {{- with .Values.nodes.annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      # At least SCHED_DRAIN_MS plus 20 s, to end the remaining runs and to transfer leadership.
      terminationGracePeriodSeconds: {{ add .Values.nodes.drainSeconds 30 }}
      # The pod's first process collects processes that lose their parent.
      shareProcessNamespace: true
      enableServiceLinks: false
      serviceAccountName: {{ .Release.Name }}
      # Only the init container has a token for the API of Kubernetes.
      automountServiceAccountToken: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext: {{- include "sched.podSecurity" . | nindent 8 }}
      # Avoid two nodes on one machine, because they would fail together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "sched.selector" . | nindent 14 }}
      {{- include "sched.place" .Values.nodes | nindent 6 }}
      {{- if .Values.key.create }}
      initContainers:
        # Copies the cluster key from its Secret, and creates the Secret at the first start. A node that has stored the key starts without it.
        - name: key
          image: {{ include "sched.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - /bin/sh
            - -ec
            - |
              [ -e /var/lib/sched/data/keys/cluster.key ] ||
                { umask 077; schednode key --kubernetes-secret {{ include "sched.keySecret" . }} > /run/sched/cluster.key; }
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
            limits:
              memory: 128Mi
          securityContext: {{- include "sched.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/sched
              readOnly: true
            - name: key
              mountPath: /run/sched
            - name: api
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
      {{- end }}
      containers:
        - name: schednode
          image: {{ include "sched.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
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
              value: $(POD_NAME).{{ .Release.Name }}-peers:7400
            - name: SCHED_PEER_ADVERTISE
              value: $(POD_NAME).{{ .Release.Name }}-peers:7500
            # Used only by a node without data.
            - name: SCHED_INITIAL_CLUSTER
              value: {{ include "sched.nodes" (list . 7500) }}
            # Read only by a node without a key.
            - name: SCHED_CLUSTER_KEY_FILE
              value: /run/sched/cluster.key
            - name: SCHED_DRAIN_MS
              value: {{ mul .Values.nodes.drainSeconds 1000 | quote }}
            - name: SCHED_SLOTS
              value: {{ .Values.nodes.slots | quote }}
            {{- include "sched.settings" .Values.nodes.settings | nindent 12 }}
            {{- with .Values.nodes.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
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
          # A ready node knows a leader.
          readinessProbe:
            httpGet:
              path: /readyz
              port: client
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources: {{- toYaml .Values.nodes.resources | nindent 12 }}
          securityContext: {{- include "sched.containerSecurity" . | nindent 12 }}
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
        {{- if .Values.key.create }}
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
        {{- else }}
        - name: key
          secret:
            secretName: {{ include "sched.keySecret" . }}
            defaultMode: 288 # 0440, which not every tool reads as octal
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {{- include "sched.selector" . | nindent 10 }}
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.nodes.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.nodes.storage.size }}
