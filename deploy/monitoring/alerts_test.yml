# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy server
    interval: 1m
    input_series:
      - {series: 'up{job="liftbridge", instance="a:9300"}', values: "1x60"}
      - {series: 'liftbridge_ready{job="liftbridge", instance="a:9300"}', values: "1x60"}
      - {series: 'liftbridge_cluster_partitions{job="liftbridge", instance="a:9300", trouble="offline"}', values: "0x60"}
      - {series: 'liftbridge_messages_refused_total{job="liftbridge", instance="a:9300"}', values: "7x60"}
      - {series: 'liftbridge_disk_free_bytes{job="liftbridge", instance="a:9300"}', values: "9000000-1000x60"}
      - {series: 'liftbridge_log_damage_found_total{job="liftbridge", instance="a:9300", by="scrub"}', values: "3x60"}
      - {series: 'liftbridge_ack_seconds_bucket{job="liftbridge", instance="a:9300", le="0.01"}', values: "0+600x60"}
      - {series: 'liftbridge_ack_seconds_bucket{job="liftbridge", instance="a:9300", le="+Inf"}', values: "0+600x60"}
      # It lags, and catches up.
      - {series: 'liftbridge_group_lag{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "90000-1000x60"}
      - {series: 'liftbridge_certificate_expiry_seconds{job="liftbridge", instance="a:9300", key="tls.cert"}', values: "2592000x60"}
      - {series: 'liftbridge_token_expiry_seconds{job="liftbridge", instance="a:9300"}', values: "2592000x60"}
    alert_rule_test:
      - {eval_time: 50m, alertname: LiftbridgeDown}
      - {eval_time: 50m, alertname: LiftbridgeAbsent}
      - {eval_time: 50m, alertname: LiftbridgeNotReady}
      - {eval_time: 50m, alertname: LiftbridgeNobodyLeads}
      - {eval_time: 50m, alertname: LiftbridgeMessagesRefused}
      - {eval_time: 50m, alertname: LiftbridgeDiskFills}
      - {eval_time: 50m, alertname: LiftbridgeLogDamageFound}
      - {eval_time: 50m, alertname: LiftbridgeAcksSlow}
      - {eval_time: 50m, alertname: LiftbridgeGroupLags}
      - {eval_time: 50m, alertname: LiftbridgeCertificateExpires}
      - {eval_time: 50m, alertname: LiftbridgeTokenExpires}

  - name: a certificate and a token that expire in five days
    interval: 1m
    input_series:
      - {series: 'liftbridge_certificate_expiry_seconds{job="liftbridge", instance="a:9300", key="tls.cert"}', values: "432060x2"}
      - {series: 'liftbridge_token_expiry_seconds{job="liftbridge", instance="a:9300"}', values: "432060x2"}
    alert_rule_test:
      - eval_time: 1m
        alertname: LiftbridgeCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300", key: tls.cert}
            exp_annotations:
              summary: A certificate in tls.cert of a:9300 expires in 5d 0h 0m 0s
              description: The server's log names it. Replace the file; the server notices that.
      - eval_time: 1m
        alertname: LiftbridgeTokenExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: The last token of a client of a:9300 expires in 5d 0h 0m 0s
              description: "`liftbridge token list` shows the client. Create another token for it, or revoke this one."

  - name: a transition that one server finishes and another does not
    interval: 1m
    input_series:
      - {series: 'liftbridge_security_transition{job="liftbridge", instance="a:9300", key="transition.old.secret"}', values: "1x1500"}
      - {series: 'liftbridge_security_transition{job="liftbridge", instance="b:9300", key="transition.old.secret"}', values: "1x60"}
    alert_rule_test:
      - {eval_time: 23h, alertname: LiftbridgeTransitionUnfinished}
      - eval_time: 25h
        alertname: LiftbridgeTransitionUnfinished
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300", key: transition.old.secret}
            exp_annotations:
              summary: a:9300 has had transition.old.secret for more than a day
              description: "`liftbridge cluster status` shows who still needs it. Remove the key to finish the transition."

  - name: a slow disk, and then an outage of NATS
    interval: 1m
    input_series:
      - {series: 'liftbridge_impaired{job="liftbridge", instance="a:9300", cause="slow_disk"}', values: "0 1 1 1 0x5"}
      - {series: 'liftbridge_impaired{job="liftbridge", instance="a:9300", cause="no_nats"}', values: "0x9"}
      - {series: 'liftbridge_nats_connected{job="liftbridge", instance="a:9300", purpose="acks"}', values: "1x5 0x3"}
    alert_rule_test:
      - eval_time: 3m
        alertname: LiftbridgeImpaired
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300", cause: slow_disk}
            exp_annotations:
              summary: a:9300 leaves its work to the other servers (slow_disk)
              description: "`liftbridge cluster status` has the cause and a remedy."
      - {eval_time: 3m, alertname: LiftbridgeNatsDown}
      - {eval_time: 8m, alertname: LiftbridgeImpaired}
      - eval_time: 8m
        alertname: LiftbridgeNatsDown
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: a:9300 is not connected to NATS
              description: "`liftbridge cluster status` has the cause."

  - name: a task that fails for a while
    interval: 1m
    input_series:
      - {series: 'liftbridge_tasks_failing{job="liftbridge", instance="a:9300"}', values: "0 1 1 0"}
    alert_rule_test:
      - eval_time: 2m
        alertname: LiftbridgeTaskFails
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: a:9300 has tasks that fail unexpectedly
              description: This is a bug. `liftbridge cluster status` names the tasks, and the server's log has the tracebacks.
      - {eval_time: 3m, alertname: LiftbridgeTaskFails}

  - name: a server that has died, and partitions without a leader
    interval: 1m
    input_series:
      - {series: 'up{job="liftbridge", instance="a:9300"}', values: "1x5 0x10"}
      - {series: 'liftbridge_cluster_partitions{job="liftbridge", instance="b:9300", trouble="offline"}', values: "0x5 4x10"}
      - {series: 'liftbridge_cluster_partitions{job="liftbridge", instance="c:9300", trouble="offline"}', values: "0x5 4x10"}
    alert_rule_test:
      - {eval_time: 5m, alertname: LiftbridgeDown}
      - eval_time: 8m
        alertname: LiftbridgeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: a:9300 does not answer
              description: The server is down, or Prometheus cannot reach it. Others lead its partitions if they have replicas.
      - eval_time: 8m
        alertname: LiftbridgeNobodyLeads
        exp_alerts: # one, although two servers report it
          - exp_labels: {severity: critical, job: liftbridge, trouble: offline}
            exp_annotations:
              summary: 4 partitions do not commit messages (offline)
              description: They have no leader, or too few replicas in sync. Start the servers that `liftbridge cluster status` names.

  - name: all servers vanish from service discovery
    interval: 1m
    input_series:
      - {series: 'up{job="liftbridge", instance="a:9300"}', values: "1x5 stale"}
    alert_rule_test:
      - {eval_time: 5m, alertname: LiftbridgeAbsent}
      - eval_time: 8m
        alertname: LiftbridgeAbsent
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge}
            exp_annotations:
              summary: Prometheus finds no Liftbridge server
              description: All servers have vanished from service discovery, or their job is not named "liftbridge".

  - name: damage, slow acks, and a group that falls behind
    interval: 1m
    input_series:
      - {series: 'liftbridge_log_damage_found_total{job="liftbridge", instance="a:9300", by="scrub"}', values: "0x9 1x50"}
      - {series: 'liftbridge_log_damaged_offsets{job="liftbridge", instance="a:9300"}', values: "0x9 12x50"}
      - {series: 'liftbridge_ack_seconds_bucket{job="liftbridge", instance="a:9300", le="1"}', values: "0+10x60"}
      - {series: 'liftbridge_ack_seconds_bucket{job="liftbridge", instance="a:9300", le="2.5"}', values: "0+600x60"}
      - {series: 'liftbridge_ack_seconds_bucket{job="liftbridge", instance="a:9300", le="+Inf"}', values: "0+600x60"}
      # Two servers report the same lag.
      - {series: 'liftbridge_group_lag{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0+100x60"}
      - {series: 'liftbridge_group_lag{job="liftbridge", instance="b:9300", group="g", stream="s", partition="0"}', values: "0+100x60"}
    alert_rule_test:
      - eval_time: 12m
        alertname: LiftbridgeLogDamageFound
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: The disk of a:9300 has damaged messages within a day
              description: They are repaired from other replicas if there are any. Check the disk, and replace it if this happens again.
      - {eval_time: 12m, alertname: LiftbridgeLogDamaged}
      - eval_time: 30m
        alertname: LiftbridgeLogDamaged
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: a:9300 has 12 damaged messages that no other replica has repaired
              description: Check the disk. `liftbridge cluster status` names the partitions.
      - eval_time: 30m
        alertname: LiftbridgeAcksSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: Publishers wait 2.485s for acks of a:9300
              description: The disk of the leader or of a follower is slow. Compare liftbridge_sync_seconds of the servers.
      - eval_time: 50m
        alertname: LiftbridgeGroupLags
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: "Group g falls behind on stream s: 5000 messages"
              description: Its consumers handle fewer messages than are published. `liftbridge group describe` shows them.

  - name: a blocked queue, a delay beyond retention, and the loss of that job
    interval: 1m
    input_series:
      - {series: 'liftbridge_queues_blocked{job="liftbridge", instance="a:9300"}', values: "0 1 0x3 2x10"}
      - {series: 'liftbridge_delays_beyond_retention{job="liftbridge", instance="a:9300"}', values: "0x5 1x4 0x5"}
      - {series: 'liftbridge_queues_with_lost_jobs{job="liftbridge", instance="a:9300"}', values: "0x10 1x2 0x2"}
    alert_rule_test:
      - {eval_time: 1m, alertname: LiftbridgeQueueBlocked} # only for a moment
      - {eval_time: 4m, alertname: LiftbridgeDelayBeyondRetention}
      - eval_time: 8m
        alertname: LiftbridgeQueueBlocked
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: 2 queues of a:9300 take no further jobs
              description: "`liftbridge cluster status` names the queues, the reason and the remedy."
      - eval_time: 8m
        alertname: LiftbridgeDelayBeyondRetention
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: Retention is going to remove delayed jobs on a:9300 before they are due
              description: Raise the retention of the streams that `liftbridge cluster status` names.
      - {eval_time: 8m, alertname: LiftbridgeJobsLost}
      - eval_time: 11m
        alertname: LiftbridgeJobsLost
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge, instance: "a:9300"}
            exp_annotations:
              summary: Retention has removed unfinished jobs from 1 queues of a:9300
              description: Raise the retention or add workers. The alert ends after a day, or with `liftbridge queue purge --lost`.
      - {eval_time: 15m, alertname: LiftbridgeJobsLost}

  - name: too many groups
    interval: 1m
    input_series:
      - {series: 'liftbridge_series_omitted{job="liftbridge", instance="a:9300", kind="group"}', values: "101x30"}
      - {series: 'liftbridge_series_omitted{job="liftbridge", instance="a:9300", kind="partition"}', values: "2000x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: LiftbridgeGroupLagIncomplete
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300", kind: group}
            exp_annotations:
              summary: a:9300 does not report the lag of 101 positions of groups
              description: Remove abandoned groups with `liftbridge group delete`, or raise http.metrics.max.partitions.

  - name: a group stands still and loses messages
    interval: 1m
    input_series:
      - {series: 'liftbridge_group_stuck{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0x5 1x90"}
      - {series: 'liftbridge_group_lag_seconds{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0+60x95"}
      - {series: 'liftbridge_group_lost_messages{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0x20 490x75"}
    alert_rule_test:
      - {eval_time: 8m, alertname: LiftbridgeGroupStuck}
      - {eval_time: 15m, alertname: LiftbridgeGroupMessagesWait}
      - {eval_time: 15m, alertname: LiftbridgeGroupLostMessages}
      - {eval_time: 90m, alertname: LiftbridgeGroupLostMessages}
      - eval_time: 15m
        alertname: LiftbridgeGroupStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: Group g is stuck on stream s
              description: A member commits nothing while messages wait. `liftbridge cluster status` names it.
      - eval_time: 25m
        alertname: LiftbridgeGroupMessagesWait
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: A message of stream s has waited 25m 0s for group g
              description: Start or add members. If the group no longer reads the stream, use `liftbridge group delete --stream`.
      - eval_time: 25m
        alertname: LiftbridgeGroupLostMessages
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: Group g has lost 490 messages of stream s
              description: Retention or a purge removed them unread. Keep messages for longer, or add members.

  - name: truncations before the first scrape
    interval: 1m
    input_series:
      - {series: 'liftbridge_log_recently_truncated_messages{job="liftbridge", instance="a:9300", kind="tail"}', values: "30x14 0x10"}
      - {series: 'liftbridge_log_recently_truncated_messages{job="liftbridge", instance="a:9300", kind="committed"}', values: "4x14 0x10"}
    alert_rule_test:
      - {eval_time: 20m, alertname: LiftbridgeTailTruncated}
      - {eval_time: 20m, alertname: LiftbridgeCommittedMessagesTruncated}
      - eval_time: 1m
        alertname: LiftbridgeTailTruncated
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300", kind: tail}
            exp_annotations:
              summary: a:9300 has truncated 30 messages that a former leader may have acked
              description: "`liftbridge cluster status` and the server's log say where they are kept."
      - eval_time: 1m
        alertname: LiftbridgeCommittedMessagesTruncated
        exp_alerts:
          - exp_labels: {severity: critical, job: liftbridge, instance: "a:9300", kind: committed}
            exp_annotations:
              summary: a:9300 has truncated 4 committed messages after an unclean election
              description: "`liftbridge cluster status` and the server's log say where they are kept."

  - name: healthy queues
    interval: 1m
    input_series:
      # It works through a backlog, and one job in a hundred dies.
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="busy", stream="s", partition="0"}', values: "9000-100x60"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="busy", stream="s", partition="0"}', values: "2x60"}
      - {series: 'liftbridge_queue_done_total{job="liftbridge", instance="a:9300", group="busy", stream="s", partition="0"}', values: "0+100x60"}
      - {series: 'liftbridge_queue_dead_letters_total{job="liftbridge", instance="a:9300", group="busy", stream="s", partition="0"}', values: "0+1x60"}
      # It has neither jobs nor workers, and two of its jobs have died.
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="idle", stream="s", partition="0"}', values: "0x60"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="idle", stream="s", partition="0"}', values: "0x60"}
      - {series: 'liftbridge_queue_done_total{job="liftbridge", instance="a:9300", group="idle", stream="s", partition="0"}', values: "7x60"}
      - {series: 'liftbridge_queue_dead_letters_total{job="liftbridge", instance="a:9300", group="idle", stream="s", partition="0"}', values: "0x40 2x19"}
      # An operator has paused these two.
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="paused", stream="s", partition="0"}', values: "2000+100x60"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="paused", stream="s", partition="0"}', values: "1x60"}
      - {series: 'liftbridge_queue_paused{job="liftbridge", instance="a:9300", group="paused", stream="s", partition="0"}', values: "1x60"}
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="stopped", stream="s", partition="0"}', values: "5x60"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="stopped", stream="s", partition="0"}', values: "0x60"}
      - {series: 'liftbridge_queue_paused{job="liftbridge", instance="a:9300", group="stopped", stream="s", partition="0"}', values: "1x60"}
      # Its partition gets another leader, which continues the counters.
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="moved", stream="s", partition="0"}', values: "5x40 stale"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="moved", stream="s", partition="0"}', values: "1x40 stale"}
      - {series: 'liftbridge_queue_done_total{job="liftbridge", instance="a:9300", group="moved", stream="s", partition="0"}', values: "0+10x40 stale"}
      - {series: 'liftbridge_queue_dead_letters_total{job="liftbridge", instance="a:9300", group="moved", stream="s", partition="0"}', values: "900x40 stale"}
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="b:9300", group="moved", stream="s", partition="0"}', values: "_x41 5x19"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="b:9300", group="moved", stream="s", partition="0"}', values: "_x41 0 1x18"}
      - {series: 'liftbridge_queue_done_total{job="liftbridge", instance="b:9300", group="moved", stream="s", partition="0"}', values: "_x41 410+10x19"}
      - {series: 'liftbridge_queue_dead_letters_total{job="liftbridge", instance="b:9300", group="moved", stream="s", partition="0"}', values: "_x41 900x19"}
      - {series: 'liftbridge_series_omitted{job="liftbridge", instance="a:9300", kind="queue"}', values: "0x60"}
    alert_rule_test:
      - {eval_time: 50m, alertname: LiftbridgeQueueWithoutWorkers}
      - {eval_time: 50m, alertname: LiftbridgeQueueLags}
      - {eval_time: 50m, alertname: LiftbridgeQueueStuck}
      - {eval_time: 50m, alertname: LiftbridgeJobsDying}
      - {eval_time: 50m, alertname: LiftbridgeQueueMetricsIncomplete}

  - name: a queue loses its workers, and gets one again
    interval: 1m
    input_series:
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0x4 5000x25 0x9"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "1x4 0x24 1x10"}
      - {series: 'liftbridge_queue_paused{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0x40"}
    alert_rule_test:
      - {eval_time: 15m, alertname: LiftbridgeQueueWithoutWorkers}
      - eval_time: 25m
        alertname: LiftbridgeQueueWithoutWorkers
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: "Queue g of stream s has 5000 waiting jobs and no worker"
              description: "Start a worker before retention removes the jobs. `liftbridge queue describe` shows them."
      - {eval_time: 31m, alertname: LiftbridgeQueueWithoutWorkers}

  - name: a queue whose workers are too slow
    interval: 1m
    input_series:
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "1000+100x60"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "1x60"}
      - {series: 'liftbridge_queue_done_total{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0+10x60"}
    alert_rule_test:
      - eval_time: 40m
        alertname: LiftbridgeQueueLags
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: "Queue g falls behind on stream s: 5000 jobs"
              description: "Its workers finish fewer jobs than are published. Add workers."
      - {eval_time: 40m, alertname: LiftbridgeQueueStuck}

  - name: a queue whose worker hangs
    interval: 1m
    input_series:
      - {series: 'liftbridge_queue_waiting_jobs{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "5x60"}
      - {series: 'liftbridge_queue_workers{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "1x60"}
      - {series: 'liftbridge_queue_done_total{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0+10x10 100x49"}
    alert_rule_test:
      - {eval_time: 35m, alertname: LiftbridgeQueueStuck}
      - eval_time: 50m
        alertname: LiftbridgeQueueStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: "Queue g is stuck on stream s"
              description: "Its workers have completed no job for half an hour while others wait. Check their logs."

  - name: jobs that all die for a while
    interval: 1m
    input_series:
      - {series: 'liftbridge_queue_done_total{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "100x20 100+10x39"}
      - {series: 'liftbridge_queue_dead_letters_total{job="liftbridge", instance="a:9300", group="g", stream="s", partition="0"}', values: "0+2x20 40x39"}
    alert_rule_test:
      - eval_time: 15m
        alertname: LiftbridgeJobsDying
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, group: g, stream: s}
            exp_annotations:
              summary: "Most jobs of queue g on stream s die"
              description: "`liftbridge queue dead` shows why. Retry them when the cause is fixed."
      - {eval_time: 30m, alertname: LiftbridgeJobsDying}

  - name: more queues than the metrics report
    interval: 1m
    input_series:
      - {series: 'liftbridge_series_omitted{job="liftbridge", instance="a:9300", kind="queue"}', values: "4x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: LiftbridgeQueueMetricsIncomplete
        exp_alerts:
          - exp_labels: {severity: warning, job: liftbridge, instance: "a:9300", kind: queue}
            exp_annotations:
              summary: "a:9300 does not report the jobs of 4 partitions of queues"
              description: "Delete unused queues, or raise http.metrics.max.partitions."
