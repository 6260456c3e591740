# Alerts and recorded series for Prometheus. docs/guides/runbook.md has a page for each alert.
#
# All expressions group by `job`, so one Prometheus can watch several clusters: give each a scrape job of its own, with any name.
groups:
  - name: sched
    rules:
      # Slots that are needed now, by running and waiting runs. Divided by the slots of a worker, it is the number of workers.
      - record: job:sched_slots_wanted:max
        expr: max by (job) (sched_runs{state="ready"} + ignoring (state) sched_runs{state="running"})
      - record: job:sched_runs_ready:max
        expr: max by (job) (sched_runs{state="ready"})

      # The clusters. One whose nodes do not answer stays while it has targets, and for a day without any.
      - record: job:sched_known:group
        expr: >-
          group by (job) (last_over_time(sched_leader[1d]))
          or (group by (job) (up) and on (job) last_over_time(job:sched_known:group[1d]))

      # Also when no node answers.
      - alert: SchedNoLeader
        expr: (max by (job) (sched_leader) or 0 * group by (job) (job:sched_known:group)) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader: only local tasks start"
          runbook: docs/guides/runbook.md#schednoleader

      - alert: SchedNodeDown
        expr: up == 0 and on (job) job:sched_known:group
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} of {{ $labels.job }} does not answer"
          runbook: docs/guides/runbook.md#schednodedown

      # The leader's list counts. Without a leader, the last known problems stay.
      - alert: SchedTaskProblem
        expr: >-
          max by (job, kind, namespace, name) (
            sched_problem_start_timestamp_seconds{kind=~"failing|waiting|missed|queue"} and on (job, instance) sched_leader == 1
            or sched_problem_start_timestamp_seconds{kind=~"failing|waiting|missed|queue"} unless on (job) sched_leader == 1
          )
          or max by (job, kind, namespace, name) (ALERTS{alertname="SchedTaskProblem"}) unless on (job) sched_leader
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.name }} in namespace {{ $labels.namespace }} has a problem: {{ $labels.kind }}"
          runbook: docs/guides/runbook.md#schedtaskproblem

      - alert: SchedRunsWait
        expr: min_over_time(job:sched_runs_ready:max[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Runs of {{ $labels.job }} have been waiting for a worker for ten minutes; {{ $value }} are waiting now"
          runbook: docs/guides/runbook.md#schedrunswait

      - alert: SchedRunsLate
        expr: histogram_quantile(0.99, sum by (job, le) (rate(sched_run_lateness_seconds_bucket[10m]))) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One run in a hundred of {{ $labels.job }} starts more than {{ $value | humanizeDuration }} late"
          runbook: docs/guides/runbook.md#schedrunslate

      - alert: SchedRunsLost
        expr: max by (job) (sched_runs{state="lost"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The outcome of {{ $value }} runs of {{ $labels.job }} is unknown"
          runbook: docs/guides/runbook.md#schedrunslost

      - alert: SchedOccurrencesMissed
        expr: sum by (job) (increase(sched_occurrences_missed_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Tasks of {{ $labels.job }} did not run when they were due"
          runbook: docs/guides/runbook.md#schedoccurrencesmissed

      - alert: SchedShutDown
        expr: max by (job) (sched_scheduler_shut_down) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has been shut down for half an hour: tasks are accepted and do not run"
          runbook: docs/guides/runbook.md#schedshutdown

      - alert: SchedClocksApart
        expr: max by (job) (sched_clocks_apart) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The clocks of the nodes of {{ $labels.job }} differ too much: no task starts"
          runbook: docs/guides/runbook.md#schedclocksapart

      - alert: SchedClockWrong
        expr: max by (job, node) (abs(sched_voter_clock_ahead_seconds)) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of node {{ $labels.node }} of {{ $labels.job }} is wrong by {{ $value | humanizeDuration }}"
          runbook: docs/guides/runbook.md#schedclockwrong

      - alert: SchedWorkRefused
        expr: max by (job) (sched_work_refused) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} refuses new tasks, because the disks of its nodes are almost full"
          runbook: docs/guides/runbook.md#schedworkrefused

      - alert: SchedDiskLow
        expr: sched_disk_low == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of node {{ $labels.instance }} of {{ $labels.job }} is almost full"
          runbook: docs/guides/runbook.md#scheddisklow

      - alert: SchedNodeStalled
        expr: sched_stalled == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The disk of node {{ $labels.instance }} of {{ $labels.job }} hangs"
          runbook: docs/guides/runbook.md#schednodestalled

      - alert: SchedHistoryLost
        expr: max by (job) (sched_history_lost) == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has lost changes, because nodes were restored from old copies"
          runbook: docs/guides/runbook.md#schedhistorylost

      - alert: SchedWorkerFaulty
        expr: sched_worker_faulty == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} of {{ $labels.job }} runs without its worker"
          runbook: docs/guides/runbook.md#schedworkerfaulty

      - alert: SchedNodeBehind
        expr: max by (job) (sched_log_applied_index) - on (job) group_right sched_log_applied_index > 50000
        for: 5m
        labels:
          severity: warning
        annotations:
          # Without a number: a new node has index 0, and the log of a restored cluster begins at a very high one.
          summary: "Node {{ $labels.instance }} of {{ $labels.job }} has been far behind the others for five minutes"
          runbook: docs/guides/runbook.md#schednodebehind

      - alert: SchedLeaderUnstable
        expr: sum by (job) (increase(sched_elections_won_total[10m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "The leader of {{ $labels.job }} changed more than three times in ten minutes"
          runbook: docs/guides/runbook.md#schedleaderunstable

      - alert: SchedOverloaded
        expr: sum by (job) (rate(sched_requests_overloaded_total[5m]) + rate(sched_proposals_overloaded_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has been refusing calls for ten minutes, because there are too many"
          runbook: docs/guides/runbook.md#schedoverloaded

      - alert: SchedStrangers
        expr: sum by (job) (increase(sched_peer_messages_refused_total[10m]) + increase(sched_workers_refused_total[10m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Nodes or workers of another cluster call {{ $labels.job }}"
          runbook: docs/guides/runbook.md#schedstrangers

      - alert: SchedNotificationsFail
        expr: >-
          sum by (job) (increase(sched_notifications_failed_total[30m]) + increase(sched_notifications_dropped_total[30m])
          + increase(sched_pings_failed_total[30m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} could not deliver notifications or pings"
          runbook: docs/guides/runbook.md#schednotificationsfail

      - alert: SchedSearchGaveUp
        expr: sum by (job) (increase(sched_searches_gave_up_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has not found the next run time of a task"
          runbook: docs/guides/runbook.md#schedsearchgaveup
