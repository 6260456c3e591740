# promtool test rules deploy/observability/rules-test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster raises no alarm
    interval: 1m
    input_series:
      - { series: 'up{job="sched", instance="a"}', values: "1x60" }
      - { series: 'up{job="sched", instance="b"}', values: "1x60" }
      - { series: 'sched_leader{job="sched", instance="a"}', values: "1x60" }
      - { series: 'sched_leader{job="sched", instance="b"}', values: "0x60" }
      - { series: 'sched_log_applied_index{job="sched", instance="a"}', values: "1000+1000x60" }
      - { series: 'sched_log_applied_index{job="sched", instance="b"}', values: "990+1000x60" }
      # A run now and then waits for a worker.
      - { series: 'sched_runs{job="sched", instance="a", state="ready"}', values: "0 3 0 0 4 0 0 3 0 0 5 0 0x48" }
      - { series: 'sched_runs{job="sched", instance="a", state="running"}', values: "7x60" }
      - { series: 'sched_runs{job="sched", instance="a", state="lost"}', values: "0x60" }
      - { series: 'sched_run_lateness_seconds_bucket{job="sched", instance="a", le="0.01"}', values: "0+100x60" }
      - { series: 'sched_run_lateness_seconds_bucket{job="sched", instance="a", le="+Inf"}', values: "0+100x60" }
      - { series: 'sched_occurrences_missed_total{job="sched", instance="a"}', values: "3x60" }
      - { series: 'sched_elections_won_total{job="sched", instance="a"}', values: "0 1 1x58" }
      - { series: 'sched_scheduler_shut_down{job="sched", instance="a"}', values: "0x60" }
      - { series: 'sched_voter_clock_ahead_seconds{job="sched", instance="a", node="2"}', values: "-0.02x60" }
      - { series: 'sched_requests_overloaded_total{job="sched", instance="a"}', values: "5x60" }
      - { series: 'sched_proposals_overloaded_total{job="sched", instance="a"}', values: "0x60" }
      # A daily backup that succeeded ten minutes after the start, and one that has never run yet.
    alert_rule_test:
      - { eval_time: 30m, alertname: SchedNoLeader }
      - { eval_time: 30m, alertname: SchedNodeDown }
      - { eval_time: 5m, alertname: SchedTaskProblem }
      - { eval_time: 30m, alertname: SchedTaskProblem }
      - { eval_time: 12m, alertname: SchedRunsWait }
      - { eval_time: 30m, alertname: SchedRunsLate }
      - { eval_time: 30m, alertname: SchedRunsLost }
      - { eval_time: 30m, alertname: SchedOccurrencesMissed }
      - { eval_time: 30m, alertname: SchedShutDown }
      - { eval_time: 30m, alertname: SchedClockWrong }
      - { eval_time: 30m, alertname: SchedNodeBehind }
      - { eval_time: 10m, alertname: SchedLeaderUnstable }
      - { eval_time: 30m, alertname: SchedOverloaded }
    promql_expr_test:
      - expr: job:sched_slots_wanted:max
        eval_time: 4m
        exp_samples: [{ labels: 'job:sched_slots_wanted:max{job="sched"}', value: 11 }]

  - name: no leader, and one node is down
    interval: 1m
    input_series:
      - { series: 'up{job="sched", instance="a"}', values: "0x10" }
      - { series: 'up{job="sched", instance="b"}', values: "1x10" }
      - { series: 'sched_leader{job="sched", instance="b"}', values: "0x10" }
    alert_rule_test:
      - eval_time: 5m
        alertname: SchedNoLeader
        exp_alerts:
          - exp_labels: { job: sched, severity: critical }
            exp_annotations: { summary: "sched has no leader: only local tasks start", runbook: docs/guides/runbook.md#schednoleader }
      - eval_time: 5m
        alertname: SchedNodeDown
        exp_alerts:
          - exp_labels: { job: sched, instance: a, severity: warning }
            exp_annotations: { summary: "Node a of sched does not answer", runbook: docs/guides/runbook.md#schednodedown }

  - name: critical alerts stay when the last node dies, under any name of the job
    interval: 1m
    input_series:
      - { series: 'up{job="cron", instance="a"}', values: "1x4 0x1600" }
      - { series: 'up{job="database", instance="b"}', values: "0x1604" }
      - { series: 'sched_leader{job="cron", instance="a"}', values: "1x4 stale" }
      - { series: 'sched_problem_start_timestamp_seconds{job="cron", instance="a", namespace="shop", kind="failing", name="backup"}', values: "0x4 stale" }
    alert_rule_test:
      - eval_time: 26h
        alertname: SchedNoLeader
        exp_alerts:
          - exp_labels: { job: cron, severity: critical }
            exp_annotations: { summary: "cron has no leader: only local tasks start", runbook: docs/guides/runbook.md#schednoleader }
      - eval_time: 30m
        alertname: SchedNodeDown
        exp_alerts:
          - exp_labels: { job: cron, instance: a, severity: warning }
            exp_annotations: { summary: "Node a of cron does not answer", runbook: docs/guides/runbook.md#schednodedown }
      - eval_time: 30m
        alertname: SchedTaskProblem
        exp_alerts:
          - exp_labels: { job: cron, namespace: shop, kind: failing, name: backup, severity: critical }
            exp_annotations:
              summary: "backup in namespace shop has a problem: failing"
              runbook: docs/guides/runbook.md#schedtaskproblem

  - name: a problem that has closed raises no alert
    interval: 1m
    input_series:
      - { series: 'sched_leader{job="sched", instance="a"}', values: "1x40" }
      - { series: 'sched_problem_start_timestamp_seconds{job="sched", instance="a", namespace="shop", kind="failing", name="backup"}', values: "0x4 stale" }
    alert_rule_test:
      - { eval_time: 30m, alertname: SchedTaskProblem }

  - name: an approval raises no alert
    interval: 1m
    input_series:
      - { series: 'sched_leader{job="sched", instance="a"}', values: "1x40" }
      - { series: 'sched_problem_start_timestamp_seconds{job="sched", instance="a", kind="approval", name="migrate"}', values: "0x40" }
    alert_rule_test:
      - { eval_time: 30m, alertname: SchedTaskProblem }

  - name: a task has a problem, as the leader says
    interval: 1m
    input_series:
      # The second node has lost contact, and knows only an older problem.
      - { series: 'sched_leader{job="sched", instance="a"}', values: "1x200" }
      - { series: 'sched_problem_start_timestamp_seconds{job="sched", instance="a", namespace="shop", kind="failing", name="backup"}', values: "_x120 7200x80" }
      - { series: 'sched_problem_start_timestamp_seconds{job="sched", instance="b", namespace="shop", kind="failing", name="backup"}', values: "-9000x200" }
    alert_rule_test:
      - { eval_time: 119m, alertname: SchedTaskProblem }
      - eval_time: 150m
        alertname: SchedTaskProblem
        exp_alerts:
          - exp_labels: { job: sched, namespace: shop, kind: failing, name: backup, severity: critical }
            exp_annotations:
              summary: "backup in namespace shop has a problem: failing"
              runbook: docs/guides/runbook.md#schedtaskproblem

  - name: runs wait, start late and are lost
    interval: 1m
    input_series:
      - { series: 'sched_runs{job="sched", instance="a", state="ready"}', values: "0 0 8x40" }
      - { series: 'sched_runs{job="sched", instance="a", state="running"}', values: "64x42" }
      - { series: 'sched_runs{job="sched", instance="a", state="lost"}', values: "2x42" }
      - { series: 'sched_run_lateness_seconds_bucket{job="sched", instance="a", le="5.0"}', values: "0+50x42" }
      - { series: 'sched_run_lateness_seconds_bucket{job="sched", instance="a", le="15.0"}', values: "0+100x42" }
      - { series: 'sched_run_lateness_seconds_bucket{job="sched", instance="a", le="+Inf"}', values: "0+100x42" }
      - { series: 'sched_occurrences_missed_total{job="sched", instance="a"}', values: "0x30 4x12" }
    alert_rule_test:
      - { eval_time: 8m, alertname: SchedRunsWait }
      - eval_time: 20m
        alertname: SchedRunsWait
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "Runs of sched have been waiting for a worker for ten minutes; 8 are waiting now"
              runbook: docs/guides/runbook.md#schedrunswait
      - eval_time: 30m
        alertname: SchedRunsLate
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "One run in a hundred of sched starts more than 14.8s late"
              runbook: docs/guides/runbook.md#schedrunslate
      - eval_time: 10m
        alertname: SchedRunsLost
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "The outcome of 2 runs of sched is unknown"
              runbook: docs/guides/runbook.md#schedrunslost
      - eval_time: 35m
        alertname: SchedOccurrencesMissed
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "Tasks of sched did not run when they were due"
              runbook: docs/guides/runbook.md#schedoccurrencesmissed

  - name: clocks, disks and the journal of a worker
    interval: 1m
    input_series:
      - { series: 'sched_clocks_apart{job="sched", instance="a"}', values: "1x40" }
      - { series: 'sched_voter_clock_ahead_seconds{job="sched", instance="a", node="2"}', values: "-3600x40" }
      - { series: 'sched_work_refused{job="sched", instance="a"}', values: "1x40" }
      - { series: 'sched_disk_low{job="sched", instance="a"}', values: "0x40" }
      - { series: 'sched_disk_low{job="sched", instance="b"}', values: "1x40" }
      - { series: 'sched_stalled{job="sched", instance="b"}', values: "1x40" }
      - { series: 'sched_history_lost{job="sched", instance="a"}', values: "1x40" }
      - { series: 'sched_worker_faulty{job="sched", instance="b"}', values: "1x40" }
      - { series: 'sched_scheduler_shut_down{job="sched", instance="a"}', values: "1x40" }
    alert_rule_test:
      - eval_time: 10m
        alertname: SchedClocksApart
        exp_alerts:
          - exp_labels: { job: sched, severity: critical }
            exp_annotations:
              summary: "The clocks of the nodes of sched differ too much: no task starts"
              runbook: docs/guides/runbook.md#schedclocksapart
      - eval_time: 10m
        alertname: SchedClockWrong
        exp_alerts:
          - exp_labels: { job: sched, node: 2, severity: warning }
            exp_annotations:
              summary: "The clock of node 2 of sched is wrong by 1h 0m 0s"
              runbook: docs/guides/runbook.md#schedclockwrong
      - eval_time: 10m
        alertname: SchedWorkRefused
        exp_alerts:
          - exp_labels: { job: sched, severity: critical }
            exp_annotations:
              summary: "sched refuses new tasks, because the disks of its nodes are almost full"
              runbook: docs/guides/runbook.md#schedworkrefused
      - eval_time: 10m
        alertname: SchedNodeStalled
        exp_alerts:
          - exp_labels: { job: sched, instance: b, severity: warning }
            exp_annotations:
              summary: "The disk of node b of sched hangs"
              runbook: docs/guides/runbook.md#schednodestalled
      - eval_time: 10m
        alertname: SchedHistoryLost
        exp_alerts:
          - exp_labels: { job: sched, severity: critical }
            exp_annotations:
              summary: "sched has lost changes, because nodes were restored from old copies"
              runbook: docs/guides/runbook.md#schedhistorylost
      - eval_time: 10m
        alertname: SchedDiskLow
        exp_alerts:
          - exp_labels: { job: sched, instance: b, severity: warning }
            exp_annotations:
              summary: "The disk of node b of sched is almost full"
              runbook: docs/guides/runbook.md#scheddisklow
      - eval_time: 10m
        alertname: SchedWorkerFaulty
        exp_alerts:
          - exp_labels: { job: sched, instance: b, severity: warning }
            exp_annotations:
              summary: "Node b of sched runs without its worker"
              runbook: docs/guides/runbook.md#schedworkerfaulty
      - { eval_time: 20m, alertname: SchedShutDown }
      - eval_time: 35m
        alertname: SchedShutDown
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "sched has been shut down for half an hour: tasks are accepted and do not run"
              runbook: docs/guides/runbook.md#schedshutdown

  - name: a node is behind, and the leader changes often
    interval: 1m
    input_series:
      - { series: 'sched_log_applied_index{job="sched", instance="a"}', values: "100000+60000x30" }
      - { series: 'sched_log_applied_index{job="sched", instance="b"}', values: "100000x30" }
      - { series: 'sched_elections_won_total{job="sched", instance="a"}', values: "0+1x30" }
    alert_rule_test:
      - eval_time: 11m
        alertname: SchedNodeBehind
        exp_alerts:
          - exp_labels: { job: sched, instance: b, severity: warning }
            exp_annotations:
              summary: "Node b of sched has been far behind the others for five minutes"
              runbook: docs/guides/runbook.md#schednodebehind
      - eval_time: 15m
        alertname: SchedLeaderUnstable
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "The leader of sched changed more than three times in ten minutes"
              runbook: docs/guides/runbook.md#schedleaderunstable

  - name: refused calls and strangers, failed notifications and searches
    interval: 1m
    input_series:
      - { series: 'sched_requests_overloaded_total{job="sched", instance="a"}', values: "0+10x40" }
      - { series: 'sched_proposals_overloaded_total{job="sched", instance="a"}', values: "0x40" }
      - { series: 'sched_peer_messages_refused_total{job="sched", instance="a"}', values: "0+5x40" }
      - { series: 'sched_workers_refused_total{job="sched", instance="a"}', values: "0x40" }
      - { series: 'sched_notifications_failed_total{job="sched", instance="a"}', values: "0x20 1x20" }
      - { series: 'sched_notifications_dropped_total{job="sched", instance="a"}', values: "0x40" }
      - { series: 'sched_pings_failed_total{job="sched", instance="a"}', values: "0x40" }
      - { series: 'sched_searches_gave_up_total{job="sched", instance="a"}', values: "0x20 1x20" }
    alert_rule_test:
      - eval_time: 30m
        alertname: SchedOverloaded
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "sched has been refusing calls for ten minutes, because there are too many"
              runbook: docs/guides/runbook.md#schedoverloaded
      - eval_time: 30m
        alertname: SchedStrangers
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "Nodes or workers of another cluster call sched"
              runbook: docs/guides/runbook.md#schedstrangers
      - { eval_time: 15m, alertname: SchedNotificationsFail }
      - eval_time: 30m
        alertname: SchedNotificationsFail
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "sched could not deliver notifications or pings"
              runbook: docs/guides/runbook.md#schednotificationsfail
      - eval_time: 30m
        alertname: SchedSearchGaveUp
        exp_alerts:
          - exp_labels: { job: sched, severity: warning }
            exp_annotations:
              summary: "sched has not found the next run time of a task"
              runbook: docs/guides/runbook.md#schedsearchgaveup
