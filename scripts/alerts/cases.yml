# Unit tests for the alert rules in docs/alerts.yml. `scripts/alerts/run` runs them.
rule_files: [../../docs/alerts.yml]
tests:
  - name: one node pages only while it is unavailable
    interval: 1m
    input_series:
      - {series: 'quorlock_node_votes{instance="app",node="0"}', values: 1x9 0x1 1x8 0x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorlockOneMoreStopsNewLocks, exp_alerts: []}
      - {eval_time: 12m, alertname: QuorlockOneMoreStopsNewLocks, exp_alerts: []}
      - eval_time: 25m
        alertname: QuorlockOneMoreStopsNewLocks
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: New locks are failing, or will if one more node fails. Run `quorlock status`.

  - name: three nodes page after one failure
    interval: 1m
    input_series:
      - {series: 'quorlock_node_votes{instance="app",node="0"}', values: 1x40}
      - {series: 'quorlock_node_votes{instance="app",node="1"}', values: 1x40}
      - {series: 'quorlock_node_votes{instance="app",node="2"}', values: 1x19 0x20}
    alert_rule_test:
      - {eval_time: 15m, alertname: QuorlockOneMoreStopsNewLocks, exp_alerts: []}
      - eval_time: 25m
        alertname: QuorlockOneMoreStopsNewLocks
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: New locks are failing, or will if one more node fails. Run `quorlock status`.

  - name: five nodes page after two failures
    interval: 1m
    input_series:
      - {series: 'quorlock_node_votes{instance="app",node="0"}', values: 1x40}
      - {series: 'quorlock_node_votes{instance="app",node="1"}', values: 1x40}
      - {series: 'quorlock_node_votes{instance="app",node="2"}', values: 1x40}
      - {series: 'quorlock_node_votes{instance="app",node="3"}', values: 1x9 0x30}
      - {series: 'quorlock_node_votes{instance="app",node="4"}', values: 1x19 0x20}
    alert_rule_test:
      - {eval_time: 5m, alertname: QuorlockOneMoreStopsNewLocks, exp_alerts: []}
      - {eval_time: 15m, alertname: QuorlockOneMoreStopsNewLocks, exp_alerts: []}
      - eval_time: 25m
        alertname: QuorlockOneMoreStopsNewLocks
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: New locks are failing, or will if one more node fails. Run `quorlock status`.

  - name: a standby pages for lasting failures, but not for a brief stall
    interval: 1m
    input_series:
      - {series: 'quorlock_acquired_total{instance="app"}', values: 0x40}
      - {series: 'quorlock_denied_total{instance="app"}', values: 0+20x20 400x19}
      - {series: 'quorlock_acquire_failures_total{instance="app",reason="no_quorum"}', values: 0x9 3x10 63+60x19}
    alert_rule_test:
      - {eval_time: 13m, alertname: QuorlockNoLocks, exp_alerts: []}
      - eval_time: 25m
        alertname: QuorlockNoLocks
        exp_alerts:
          - exp_labels: {instance: app, severity: critical}
            exp_annotations:
              summary: Most lock attempts of app fail. Run `quorlock doctor`.

  - name: a key without an expiry pages, although every failure is also a denial
    interval: 1m
    input_series:
      - {series: 'quorlock_acquired_total{instance="app"}', values: 0x20}
      - {series: 'quorlock_denied_total{instance="app"}', values: 0+61x20}
      - {series: 'quorlock_acquire_failures_total{instance="app",reason="no_quorum"}', values: 0+60x20}
    alert_rule_test:
      - eval_time: 10m
        alertname: QuorlockNoLocks
        exp_alerts:
          - exp_labels: {instance: app, severity: critical}
            exp_annotations:
              summary: Most lock attempts of app fail. Run `quorlock doctor`.

  - name: an overload of a fleet is one alert, which ends by itself
    interval: 1m
    input_series:
      - {series: 'quorlock_overloads_total{instance="a"}', values: 0x9 1x30}
      - {series: 'quorlock_overloads_total{instance="b"}', values: 0x9 1x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorlockOverloaded, exp_alerts: []}
      - eval_time: 12m
        alertname: QuorlockOverloaded
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Lock attempts were so slow that waiting calls had to poll. Check the servers' CPU use.
      - {eval_time: 30m, alertname: QuorlockOverloaded, exp_alerts: []}

  - name: a node that fails requests is reported, unless another alert covers it
    interval: 1m
    input_series:
      - {series: 'quorlock_node_votes{instance="app",node="full"}', values: 1x40}
      - {series: 'quorlock_node_failing{instance="app",node="full"}', values: 0x9 1x10 0x20}
      - {series: 'quorlock_node_votes{instance="app",node="down"}', values: 0x40}
      - {series: 'quorlock_node_failing{instance="app",node="down"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 12m, alertname: QuorlockNodeFailsRequests, exp_alerts: []}
      - eval_time: 18m
        alertname: QuorlockNodeFailsRequests
        exp_alerts:
          - exp_labels: {node: full, severity: warning}
            exp_annotations:
              summary: Node full fails requests. Run `quorlock doctor`.
      - {eval_time: 25m, alertname: QuorlockNodeFailsRequests, exp_alerts: []}

  - name: a stale file is reported, and keeps no other alert firing
    interval: 1m
    input_series:
      - {series: 'quorlock_history_read_timestamp_seconds{instance="live"}', values: 0+60x60}
      - {series: 'quorlock_history_read_timestamp_seconds{instance="stale"}', values: 0+60x20 1200x39}
      - {series: 'quorlock_job_overdue{instance="live",name="a"}', values: 1x25 0x34}
      - {series: 'quorlock_job_overdue{instance="stale",name="a"}', values: 1x60}
      - {series: 'quorlock_job_last_outcome{instance="live",name="a",outcome="failed"}', values: 1x25 stale}
      - {series: 'quorlock_job_last_outcome{instance="stale",name="a",outcome="failed"}', values: 1x60}
      - {series: 'quorlock_history_damaged_jobs{instance="live"}', values: 1x25 0x34}
      - {series: 'quorlock_history_damaged_jobs{instance="stale"}', values: 1x60}
      - {series: 'quorlock_history_jobs{instance="live"}', values: 2000x25 1999x34}
      - {series: 'quorlock_history_jobs{instance="stale"}', values: 2000x60}
    alert_rule_test:
      - eval_time: 20m
        alertname: QuorlockJobOverdue
        exp_alerts:
          - exp_labels: {name: a, severity: warning}
            exp_annotations:
              summary: A job is overdue. Run `quorlock history a`.
      - eval_time: 20m
        alertname: QuorlockJobUnsuccessful
        exp_alerts:
          - exp_labels: {name: a, severity: warning}
            exp_annotations:
              summary: A job has not succeeded. Run `quorlock history a`, with `--forget` if it is retired.
      - eval_time: 20m
        alertname: QuorlockJobHistoryDamaged
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The history of a job is damaged. Run `quorlock jobs`.
      - eval_time: 20m
        alertname: QuorlockJobHistoryFull
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The history is full. Remove retired jobs with `quorlock history --forget NAME`.
      - {eval_time: 20m, alertname: QuorlockJobMetricsStale, exp_alerts: []}
      - {eval_time: 50m, alertname: QuorlockJobOverdue, exp_alerts: []}
      - {eval_time: 50m, alertname: QuorlockJobUnsuccessful, exp_alerts: []}
      - {eval_time: 50m, alertname: QuorlockJobHistoryDamaged, exp_alerts: []}
      - {eval_time: 50m, alertname: QuorlockJobHistoryFull, exp_alerts: []}
      - eval_time: 50m
        alertname: QuorlockJobMetricsStale
        exp_alerts:
          - exp_labels: {instance: stale, severity: warning}
            exp_annotations:
              summary: The job metrics are missing or stale. Check the cron job that exports them.

  - name: missing metrics are reported as stale, and not as vanished jobs
    interval: 1m
    input_series:
      - {series: 'quorlock_history_read_timestamp_seconds{instance="gone"}', values: 0+60x10 stale}
      - {series: 'quorlock_job_missed_runs{instance="gone",name="a"}', values: 0x10 stale}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorlockJobMetricsStale
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The job metrics are missing or stale. Check the cron job that exports them.
      - {eval_time: 30m, alertname: QuorlockJobVanished, exp_alerts: []}

  - name: a scheduled job that vanishes is reported for a day, or until it returns
    interval: 1m
    input_series:
      - {series: 'quorlock_history_read_timestamp_seconds{instance="live"}', values: 0+60x1500}
      - {series: 'quorlock_job_missed_runs{instance="live",name="lost"}', values: 0x10 stale}
      - {series: 'quorlock_job_missed_runs{instance="live",name="back"}', values: 0x10 stale _x30 0x1458}
    alert_rule_test:
      - {eval_time: 10m, alertname: QuorlockJobVanished, exp_alerts: []}
      - eval_time: 30m
        alertname: QuorlockJobVanished
        exp_alerts:
          - exp_labels: {name: back, severity: warning}
            exp_annotations:
              summary: Job back has disappeared from the history. Check whether the nodes have lost data.
          - exp_labels: {name: lost, severity: warning}
            exp_annotations:
              summary: Job lost has disappeared from the history. Check whether the nodes have lost data.
      - eval_time: 60m
        alertname: QuorlockJobVanished
        exp_alerts:
          - exp_labels: {name: lost, severity: warning}
            exp_annotations:
              summary: Job lost has disappeared from the history. Check whether the nodes have lost data.
      - {eval_time: 1490m, alertname: QuorlockJobVanished, exp_alerts: []}

  - name: a long hold is reported from its fifth minute until after its release
    interval: 1m
    input_series:
      - {series: 'quorlock_long_hold_minutes_total{instance="stuck"}', values: 0x4 1+1x9 10x10}
      - {series: 'quorlock_long_hold_minutes_total{instance="healthy"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 4m, alertname: QuorlockHeldLong, exp_alerts: []}
      - eval_time: 5m
        alertname: QuorlockHeldLong
        exp_alerts: &held_long
          - exp_labels: {instance: stuck, severity: info}
            exp_annotations:
              summary: stuck has held a lock for over five minutes, and may be stuck. Run `quorlock locks`.
      - {eval_time: 14m, alertname: QuorlockHeldLong, exp_alerts: *held_long}
      - {eval_time: 20m, alertname: QuorlockHeldLong, exp_alerts: []}
