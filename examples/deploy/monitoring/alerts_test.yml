# Run: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a job that stops committing steps alerts, unless it has finished or its state is unknown
    interval: 1m
    input_series:
      - {series: 'ftkit_last_step_timestamp_seconds{ftkit_job="moving"}', values: "0+60x20"}
      - {series: 'ftkit_last_step_timestamp_seconds{ftkit_job="stuck"}', values: "0+0x20"}
      - {series: 'ftkit_last_step_timestamp_seconds{ftkit_job="done"}', values: "0+0x20"}
      - {series: 'ftkit_last_step_timestamp_seconds{ftkit_job="unknown"}', values: "0+0x20"}
      - {series: 'ftkit_etcd_up{ftkit_job="moving"}', values: "1+0x20"}
      - {series: 'ftkit_etcd_up{ftkit_job="stuck"}', values: "1+0x20"}
      - {series: 'ftkit_etcd_up{ftkit_job="done"}', values: "1+0x20"}
      - {series: 'ftkit_etcd_up{ftkit_job="unknown"}', values: "0+0x20"}
      - {series: 'ftkit_job_health{ftkit_job="stuck", health="finished"}', values: "0+0x20"}
      - {series: 'ftkit_job_health{ftkit_job="done", health="finished"}', values: "1+0x20"}
    promql_expr_test:
      - expr: ALERTS{ftkit_job!="unknown"}
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, ftkit_job) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="FtkitNoStepCommitted", ftkit_job="stuck"}', value: 1}
          - {labels: '{alertname="FtkitEtcdUnreachable", ftkit_job="unknown"}', value: 1}

  - name: a replica that stays away alerts, and one that restarts quickly does not
    interval: 1m
    input_series:
      - {series: 'ftkit_training_replicas{ftkit_job="short"}', values: "4 3+0x10"}
      - {series: 'ftkit_training_replicas{ftkit_job="back"}', values: "4 4 4 4 4 3 3 3 4 4"}
      - {series: 'ftkit_training_replicas{ftkit_job="done"}', values: "4 0+0x10"}
      - {series: 'ftkit_expected_replicas{ftkit_job="short"}', values: "4+0x10"}
      - {series: 'ftkit_expected_replicas{ftkit_job="back"}', values: "4+0x10"}
      - {series: 'ftkit_expected_replicas{ftkit_job="done"}', values: "4+0x10"}
      - {series: 'ftkit_etcd_up{ftkit_job="short"}', values: "1+0x10"}
      - {series: 'ftkit_etcd_up{ftkit_job="back"}', values: "1+0x10"}
      - {series: 'ftkit_etcd_up{ftkit_job="done"}', values: "1+0x10"}
      - {series: 'ftkit_job_health{ftkit_job="done", health="finished"}', values: "0 1+0x10"}
    alert_rule_test:
      - alertname: FtkitBelowExpectedSize
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, ftkit_job: short}
            exp_annotations:
              summary: Job short trains with only 3 replicas.
              description: The dashboard lists the lost replicas. Check why your scheduler has not restarted them.

  - name: a failed checkpoint alerts until another one succeeds
    interval: 1m
    input_series:
      - {series: 'ftkit_checkpoint_failing{ftkit_job="full"}', values: "0 1+0x5"}
      - {series: 'ftkit_checkpoint_failing{ftkit_job="repaired"}', values: "0 1 1 0+0x3"}
      - {series: 'ftkit_etcd_up{ftkit_job="full"}', values: "1+0x6"}
      - {series: 'ftkit_etcd_up{ftkit_job="repaired"}', values: "1+0x6"}
    promql_expr_test:
      - expr: count by (alertname, ftkit_job) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="FtkitCheckpointFailing", ftkit_job="full"}', value: 1}

  - name: an old or missing checkpoint alerts only while the job runs
    interval: 1m
    input_series:
      - {series: 'ftkit_checkpoint_timestamp_seconds{ftkit_job="fresh"}', values: "1+60x140"}
      - {series: 'ftkit_checkpoint_timestamp_seconds{ftkit_job="old"}', values: "1+0x140"}
      - {series: 'ftkit_checkpoint_timestamp_seconds{ftkit_job="none"}', values: "0+0x140"}
      - {series: 'ftkit_checkpoint_timestamp_seconds{ftkit_job="over"}', values: "1+0x140"}
      - {series: 'ftkit_etcd_up{ftkit_job="fresh"}', values: "1+0x140"}
      - {series: 'ftkit_etcd_up{ftkit_job="old"}', values: "1+0x140"}
      - {series: 'ftkit_etcd_up{ftkit_job="over"}', values: "1+0x140"}
      - {series: 'ftkit_job_health{ftkit_job="over", health="stopped"}', values: "1+0x140"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 119m
        exp_samples: []
      - expr: count by (alertname, ftkit_job) (ALERTS{alertstate="firing"})
        eval_time: 130m
        exp_samples:
          - {labels: '{alertname="FtkitCheckpointTooOld", ftkit_job="old"}', value: 1}
          - {labels: '{alertname="FtkitNoCheckpoint", ftkit_job="none"}', value: 1}

  - name: a non-finite state alerts at once
    interval: 1m
    input_series:
      - {series: 'ftkit_checkpoint_non_finite{ftkit_job="fine"}', values: "0+0x10"}
      - {series: 'ftkit_checkpoint_non_finite{ftkit_job="nan"}', values: "0+0x5 1+0x5"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, ftkit_job) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FtkitStateNotFinite", ftkit_job="nan"}', value: 1}

  - name: one step with bad gradients names its replica for half an hour
    interval: 1m
    input_series:
      - {series: 'ftkit_replica_bad_gradients_total{ftkit_job="a", replica="t1"}', values: "_x5 1+0x40"}
    promql_expr_test:
      - expr: count by (alertname, replica) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FtkitBadGradients", replica="t1"}', value: 1}
      - expr: ALERTS
        eval_time: 40m
        exp_samples: []

  - name: etcd alerts at half of its quota, and a dashboard alerts when it is down
    interval: 1m
    input_series:
      - {series: 'ftkit_etcd_database_size_bytes{ftkit_job="a"}', values: "400+10x20"}
      - {series: 'ftkit_etcd_database_quota_bytes{ftkit_job="a"}', values: "1000+0x20"}
      - {series: 'up{job="ftkit"}', values: "1+0x9 0+0x10"}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FtkitEtcdFillingUp"}', value: 1}
          - {labels: '{alertname="FtkitDashboardDown"}', value: 1}
