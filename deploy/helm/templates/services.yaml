# The address for clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "sched.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "sched.selector" . | nindent 4 }}
  ports:
    - name: client
      port: 7400
      targetPort: client
---
# Lists all pods, also those that are not ready, for monitoring.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "sched.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "sched.selector" . | nindent 4 }}
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
{{- range $n := until 5 }}
---
# The address of one node. Unlike that of its pod, it never changes, so no cache of names can be out of date. Each pod that can vote has one in
# advance, for `kubectl scale`.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $n }}
  labels: {{- include "sched.labels" $ | nindent 4 }}
spec:
  # Nodes must find each other before one of them is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ $n }}
  ports:
    - name: peer
      port: 7500
      targetPort: peer
    - name: client
      port: 7400
      targetPort: client
{{- end }}
