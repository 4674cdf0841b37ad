# Tests of the alerts on the backup and on error events, for `promtool test rules`.
rule_files: [../../../packaging/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      # Log 1 has a current backup, of which the follower has not heard yet.
      - {series: 'cairnlog_role{instance="a",role="leader"}', values: 1+0x5}
      - {series: 'cairnlog_role{instance="b",role="leader"}', values: 0+0x5}
      - {series: 'cairnlog_backup_age_seconds{instance="a"}', values: 200+0x5}
      - {series: 'cairnlog_backup_age_seconds{instance="b"}', values: 420+0x5}
      # The leader of log 2 has no `backup_to`.
      - {series: 'cairnlog_role{instance="a",log="2",role="leader"}', values: 1+0x5}
      - {series: 'cairnlog_backup_age_seconds{instance="b",log="2"}', values: 420+0x5}
      # The leader of another cluster does not copy.
      - {series: 'cairnlog_role{instance="c",role="leader"}', values: 1+0x5}
      - {series: 'cairnlog_backup_age_seconds{instance="c"}', values: 301+60x5}
    alert_rule_test:
      - alertname: CairnlogBackupOld
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: b, log: "2"}
            exp_annotations:
              summary: The backup is more than 5 minutes behind the log. /status has the reason.
              page: run/backup.md#check-a-backup
          - exp_labels: {instance: c}
            exp_annotations:
              summary: The backup is more than 5 minutes behind the log. /status has the reason.
              page: run/backup.md#check-a-backup
  - interval: 1m
    input_series:
      # Prunes fail for good on one node, and for 10 minutes on another.
      - {series: 'cairnlog_backup_fails{instance="a"}', values: 1+0x180}
      - {series: 'cairnlog_backup_fails{instance="b"}', values: 0+0x169 1+0x10}
    alert_rule_test:
      - alertname: CairnlogBackupFails
        eval_time: 3h
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations:
              summary: The backup cannot be written, read or pruned. `cairnlog status` has the reason.
              page: run/backup.md#check-a-backup
  - interval: 1m
    input_series:
      # Both nodes are down for 20 minutes. One logs an error before it is scraped again.
      - {series: 'cairnlog_error_events_total{instance="a",event="opened_damaged"}', values: 0+0x9 stale _x19 1+0x20}
      - {series: 'cairnlog_error_events_total{instance="b",event="opened_damaged"}', values: 0+0x9 stale _x19 0+0x20}
    alert_rule_test:
      - alertname: CairnlogError
        eval_time: 31m
        exp_alerts:
          - exp_labels: {instance: a, event: opened_damaged}
            exp_annotations:
              summary: The server logged the error event opened_damaged.
              page: reference/events.md#all-events
      - {alertname: CairnlogError, eval_time: 40m}
