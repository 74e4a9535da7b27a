# Alert rules for ftkit jobs. Adapt the durations to the length of your steps and to your checkpoint interval.
# After a change, run: promtool test rules alerts_test.yml
groups:
  - name: ftkit
    rules:
      - alert: FtkitNoStepCommitted
        expr: |
          time() - ftkit_last_step_timestamp_seconds > 600
          and ftkit_etcd_up == 1
          unless ignoring (health) ftkit_job_health{health="finished"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Job {{ $labels.ftkit_job }} has not committed a step for more than 10 minutes."
          description: "`ftkit status` shows the reason, and `ftkit stack REPLICA` shows where a replica is stuck."

      - alert: FtkitBelowExpectedSize
        expr: |
          ftkit_training_replicas < ftkit_expected_replicas
          and ftkit_etcd_up == 1
          unless ignoring (health) ftkit_job_health{health="finished"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.ftkit_job }} trains with only {{ $value }} replicas."
          description: "The dashboard lists the lost replicas. Check why your scheduler has not restarted them."

      - alert: FtkitCheckpointFailing
        expr: ftkit_checkpoint_failing == 1 and ftkit_etcd_up == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The last checkpoint of job {{ $labels.ftkit_job }} has failed."
          description: "Training continues, but its progress is not saved. `ftkit status` shows the error."

      - alert: FtkitCheckpointTooOld
        expr: |
          time() - (ftkit_checkpoint_timestamp_seconds > 0) > 7200
          and ftkit_etcd_up == 1
          unless ignoring (health) ftkit_job_health{health=~"finished|stopped"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.ftkit_job }} has not written a checkpoint for more than 2 hours."
          description: "If all replicas fail, the work since then is lost. `ftkit status` shows storage errors."

      - alert: FtkitNoCheckpoint
        expr: |
          ftkit_checkpoint_timestamp_seconds == 0
          unless ignoring (health) ftkit_job_health{health=~"finished|stopped"} == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.ftkit_job }} has not written its first checkpoint within 2 hours."
          description: "If all replicas fail, all work is lost. `ftkit status` shows whether a checkpoint has failed."

      - alert: FtkitStateNotFinite
        expr: ftkit_checkpoint_non_finite == 1
        labels: {severity: critical}
        annotations:
          summary: "The newest checkpoint of job {{ $labels.ftkit_job }} has NaN or infinite values."
          description: "Remove the cause and restart the job. It resumes from the newest finite checkpoint."

      - alert: FtkitBadGradients
        # The series appears with the first bad step, which increase() would miss.
        expr: ftkit_replica_bad_gradients_total unless ftkit_replica_bad_gradients_total == ftkit_replica_bad_gradients_total offset 30m
        labels: {severity: warning}
        annotations:
          summary: "The replica {{ $labels.replica }} of job {{ $labels.ftkit_job }} has computed bad gradients."
          description: "Its device or its batch is the cause. With `check_gradients`, the job finds out which, and its log says so."

      - alert: FtkitEtcdFillingUp
        expr: ftkit_etcd_database_size_bytes / ftkit_etcd_database_quota_bytes >= 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The etcd of job {{ $labels.ftkit_job }} uses {{ $value | humanizePercentage }} of its quota."
          description: "A full etcd stops the job. Compact and defragment etcd, and turn on automatic compaction."

      - alert: FtkitAtRisk
        expr: ftkit_job_health{health="at-risk"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Job {{ $labels.ftkit_job }} trains, but a failure would stop it or lose its progress."
          description: "etcd refuses writes, or checkpoints fail. `ftkit status` shows the cause and the remedy."

      - alert: FtkitEtcdUnreachable
        expr: ftkit_etcd_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The dashboard of job {{ $labels.ftkit_job }} cannot reach etcd."
          description: "Replicas that cannot reach etcd stop committing steps after `outage_grace`."

      - alert: FtkitDashboardDown
        expr: up{job="ftkit"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the dashboard at {{ $labels.instance }}."
          description: "Training does not need the dashboard, but the other alerts cannot fire without it."
