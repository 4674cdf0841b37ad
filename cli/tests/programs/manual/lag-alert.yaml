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
              summary: The lag of all consumers is 3k records. See `cairnlog group list`.
              page: run/consumers.md#find-the-stuck-group
