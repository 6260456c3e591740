# Values of the chart. `helm install sched deploy/helm --namespace sched --create-namespace` needs none of them.

image:
  repository: sched
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# They keep the state, and run no tasks except backups.
nodes:
  # 1, 3 or 5. The members of the cluster follow a change.
  replicas: 3
  # Other settings, by the names that `schednode config` prints. For example:
  #   smtp_relay: mail.example.org:587
  #   otlp_endpoint: http://collector.monitoring:4318
  settings: {}
  # More environment variables, as in a pod: for values from a Secret.
  env: []
  envFrom: []
  # Backup for a new release with one replica: s3://BUCKET/FOLDER for the newest one, or s3://BUCKET/FILE. The variables `AWS_…`, and
  # `passphrase` for an encrypted key, come from `env` and `envFrom`.
  restoreFrom: ""
  storage:
    size: 10Gi
    # Default: the Kubernetes cluster's default class. It must not lose synced data.
    className: ""
  resources:
    requests:
      cpu: 250m
      memory: 512Mi
    limits:
      memory: 2Gi
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  annotations: {}

# Your own Secret with the cluster key: `schednode key > cluster.key`, then `kubectl create secret generic NAME --from-file=cluster.key`.
# Default: the first node creates one, with the release's name and `-key`. Every reader of it is an admin of the cluster.
keySecret: ""

service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  enabled: true
  # Namespaces with these labels may call the client port, besides the release's own.
  clients:
    sched-client: "true"

# They run the tasks.
workers:
  enabled: true
  replicas: 2
  # As root, a worker gives the commands of each namespace a user of their own. That needs the Pod Security level `baseline`. With `false`,
  # all pods meet the level `restricted`; commands then share the worker's user, and are refused without `tokenSecret`.
  runAsRoot: true
  # Secret with a `token` of the role `worker`. Default: the workers use the cluster key.
  tokenSecret: ""
  # Maximum number of concurrent runs on each worker.
  slots: 16
  # Time for runs to end when a worker stops, in seconds. Commands cannot outlive their pod.
  drainSeconds: 30
  # Labels for tasks to select by, for example `gpu: "yes"`.
  labels: {}
  # Other settings, by the names that `schedworker config` prints. Mail tasks need `smtp_relay` here, and notifications need it
  # in `nodes.settings`.
  settings: {}
  env: []
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      memory: 1Gi
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  annotations: {}
  # Needs `prometheusRule`, and prometheus-adapter with deploy/observability/adapter.yaml.
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 20
    # How long there must be too many workers before one is removed, in seconds.
    scaleDownAfterSeconds: 600

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  # Labels by which Prometheus finds the object.
  labels: {}
  # Secret with a `token` for the metrics: `schedcli token create prometheus --role viewer --program --expires never`.
  tokenSecret: sched-metrics
prometheusRule:
  enabled: false
  labels: {}

# A ConfigMap that the sidecar of Grafana finds by its label.
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"
