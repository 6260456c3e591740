{{- $name := .Release.Name }}
{{- if and .Values.nodes.restoreFrom (ne (int .Values.nodes.replicas) 1) }}
{{- fail "nodes.restoreFrom needs nodes.replicas=1; add the other nodes afterwards, without nodes.restoreFrom" }}
{{- end }}
{{- range $n := untilStep 1 5 1 }}
{{- if and $.Values.nodes.restoreFrom (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name $n)) }}
{{- fail (printf "the volume data-%s-%d is of an earlier cluster, which would run beside the restored one; use another name or namespace" $name $n) }}
{{- end }}
{{- end }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $running (lt (int .Values.nodes.replicas) (int $running.spec.replicas)) }}
{{- range $n := until (int .Values.nodes.replicas) }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $n)) }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if not $isReady }}
{{- fail (printf "the pod %s-%d is not ready, so fewer nodes could lose the quorum; repair it first" $name $n) }}
{{- end }}
{{- end }}
{{- end -}}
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
      # 20 s to leave a set that has shrunk, 10 s for a backup, and 20 s to transfer leadership.
      terminationGracePeriodSeconds: 50
      enableServiceLinks: false
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: true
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
      {{- with .Values.nodes.restoreFrom }}
      initContainers:
        # Restores only the single pod of a set, and only into an empty volume. Beside other pods, it would start a second cluster.
        - name: restore
          image: {{ include "sched.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command:
            - /bin/sh
            - -ec
            - |
              if [ "$(hostname)" != {{ $name }}-0 ] || [ -e /var/lib/sched/data ]; then exit; fi
              if getent hosts {{ $name }}-1.{{ $name }}-peers; then echo "the set has other pods; remove nodes.restoreFrom to join them"; exit 1; fi
              rm -rf /var/lib/sched/restored
              printf %s "$passphrase" | schednode restore "$0" --passphrase-file /dev/stdin --data-dir /var/lib/sched/restored
              mv /var/lib/sched/restored /var/lib/sched/data
            - {{ quote . }}
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - name: TMPDIR
              value: /var/lib/sched
            {{- with $.Values.nodes.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $.Values.nodes.envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          resources: {{- toYaml $.Values.nodes.resources | nindent 12 }}
          securityContext: {{- include "sched.containerSecurity" $ | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/sched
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
            {{- include "sched.podName" . | nindent 12 }}
            # The number of pods is not part of this template, so that a change of it restarts none.
            - name: SCHED_STATEFUL_SET
              value: {{ $name }}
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
            {{- $service := printf "%s.$(POD_NAMESPACE)" $name }}
            {{- $names := list $name $service (print $service ".svc") (print $service ".svc.cluster.local") }}
            {{- $settings := dict "web_names" $names }}
            {{- if .Values.keySecret }}
            {{- $_ := set $settings "cluster_key_file" "/run/sched/cluster.key" }}
            {{- end }}
            {{- range $key, $value := .Values.nodes.settings }}
            {{- $_ := set $settings $key $value }}
            {{- end }}
            {{- include "sched.settings" $settings | trim | nindent 12 }}
            {{- with .Values.nodes.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.nodes.envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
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
          resources: {{- toYaml .Values.nodes.resources | nindent 12 }}
          securityContext: {{- include "sched.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/sched
            - name: tmp
              mountPath: /tmp
            {{- if .Values.keySecret }}
            - name: key
              mountPath: /run/sched
              readOnly: true
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- with .Values.keySecret }}
        - name: key
          secret:
            secretName: {{ . }}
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
