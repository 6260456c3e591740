# Settings for Prometheus to watch a cluster and to raise alarms. Create the two files beside it:
#
#   schedcli token create prometheus --role viewer --program --expires never > sched.token
#   curl -s http://node1.example.net:7400/trust > sched.crt       # compare the fingerprint, see docs/reference/security.md
scrape_configs:
  - job_name: sched
    scheme: https
    # Otherwise a label `namespace` of the targets replaces that of a task.
    honor_labels: true
    authorization:
      credentials_file: sched.token
    tls_config:
      ca_file: sched.crt
      # The name of each node of each cluster.
      server_name: sched.internal
    static_configs:
      - targets: ["node1.example.net:7400", "node2.example.net:7400", "node3.example.net:7400"]

rule_files:
  - rules.yaml
