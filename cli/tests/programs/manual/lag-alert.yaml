# A test of the alert on consumer lag, for `promtool test rules`.
rule_files: [../../../packaging/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      # Two nodes report one stuck consumer. Another consumer catches up.
      - {series: 'cairnlog_slow_consumer_lag_records{instance="a",consumer="orders:mailer"}', values: 2000+0x20}
      - {series: 'cairnlog_slow_consumer_lag_records{instance="b",consumer="orders:mailer"}', values: 2000+0x20}
      - {series: 'cairnlog_slow_consumer_lag_records{instance="a",consumer="orders:billing"}', values: 2000-100x20}
      - {series: 'cairnlog_consumers_lag_records{instance="a"}', values: 4000-100x20}
      # This scrape has no permission to see names.
      - {series: 'cairnlog_consumers_lag_records{instance="c",log="2"}', values: 3000+0x20}
    alert_rule_test:
      - {alertname: CairnlogConsumerLag, eval_time: 14m}
      - alertname: CairnlogConsumerLag
        eval_time: 16m
        exp_alerts:
          - exp_labels: {consumer: "orders:mailer"}
            exp_annotations:
              summary: The lag of orders:mailer is 2k records. See `cairnlog group list`.
              page: run/consumers.md#find-the-stuck-group
          - exp_labels: {log: "2"}
            exp_annotations:
              summary: The lag of consumers is 3k records. See `cairnlog group list`.
              page: run/consumers.md#find-the-stuck-group
  - interval: 1m
    input_series:
      # The lag of a group is spread over its partitions. The alert names the group once.
      - {series: 'cairnlog_group_lag_records{job="a",instance="a",group="billing"}', values: 21600+0x20}
      - {series: 'cairnlog_slow_consumer_lag_records{job="a",instance="b",consumer="orders:billing"}', values: 1500+0x20}
      - {series: 'cairnlog_slow_consumer_lag_records{job="a",instance="b",consumer=":archive"}', values: 2000+0x20}
      - {series: 'cairnlog_consumers_lag_records{job="a",instance="b"}', values: 23600+0x20}
      # Without names, and for a group that has never committed.
      - {series: 'cairnlog_group_lag_records{job="b",instance="c"}', values: 5000+0x20}
      - {series: 'cairnlog_consumers_lag_records{job="b",instance="c"}', values: 0+0x20}
    alert_rule_test:
      - alertname: CairnlogConsumerLag
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: a, group: billing}
            exp_annotations:
              summary: The lag of billing is 21.6k records. See `cairnlog group list`.
              page: run/consumers.md#find-the-stuck-group
          - exp_labels: {job: a, consumer: ":archive"}
            exp_annotations:
              summary: The lag of :archive is 2k records. See `cairnlog group list`.
              page: run/consumers.md#find-the-stuck-group
          - exp_labels: {job: b}
            exp_annotations:
              summary: The lag of consumers is 5k records. See `cairnlog group list`.
              page: run/consumers.md#find-the-stuck-group
