# Alert rules for Prometheus: name this file in `rule_files`. The job that scrapes the servers has to be called
# `liftbridge`. docs/reference/metrics.md explains the metrics; `promtool test rules alerts_test.yml` tests the rules.
groups:
  - name: liftbridge
    rules:
      - alert: LiftbridgeDown
        expr: up{job="liftbridge"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The server is down, or Prometheus cannot reach it. Others lead its partitions if they have replicas.

      - alert: LiftbridgeAbsent
        expr: absent(up{job="liftbridge"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus finds no Liftbridge server
          description: All servers have vanished from service discovery, or their job is not named "liftbridge".

      - alert: LiftbridgeNotReady
        expr: liftbridge_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not serve clients"
          description: "http://{{ $labels.instance }}/readyz has the reasons."

      - alert: LiftbridgeImpaired
        expr: liftbridge_impaired == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} leaves its work to the other servers ({{ $labels.cause }})"
          description: "`liftbridge cluster status` has the cause and a remedy."

      - alert: LiftbridgeNatsDown
        expr: min by (job, instance) (liftbridge_nats_connected) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not connected to NATS"
          description: "`liftbridge cluster status` has the cause."

      - alert: LiftbridgeTaskFails
        expr: liftbridge_tasks_failing > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has tasks that fail unexpectedly"
          description: This is a bug. `liftbridge cluster status` names the tasks, and the server's log has the tracebacks.

      - alert: LiftbridgeNobodyLeads
        expr: max by (job, trouble) (liftbridge_cluster_partitions{trouble=~"offline|under_min_isr"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions do not commit messages ({{ $labels.trouble }})"
          description: They have no leader, or too few replicas in sync. Start the servers that `liftbridge cluster status` names.

      - alert: LiftbridgeMetadataFailed
        expr: liftbridge_metadata_failed == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot change metadata"
          description: Repair its disk, and it recovers by itself. `liftbridge cluster status` and its log have the cause.

      - alert: LiftbridgeMessagesRefused
        expr: rate(liftbridge_messages_refused_total[5m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} messages per second"
          description: Publishers get a negative ack with the reason. Messages without an ack are lost.

      - alert: LiftbridgeDiskLow
        expr: liftbridge_disk_low == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a full disk and stores no messages"
          description: Free space, purge streams, or shorten their retention.

      - alert: LiftbridgeDiskFills
        expr: predict_linear(liftbridge_disk_free_bytes[1h], 6 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will have a full disk within six hours"
          description: Free space, or shorten the retention of streams before the server refuses messages.

      - alert: LiftbridgePartitionOffline
        expr: liftbridge_partitions{state="offline"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.instance }} are offline"
          description: "`liftbridge cluster status` has the reasons."

      - alert: LiftbridgePartitionProblem
        expr: liftbridge_partitions_with_problem > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.instance }} have the problem {{ $labels.cause }}"
          description: "`liftbridge cluster status` has the reasons. docs/reference/conditions.md explains each cause."

      - alert: LiftbridgeMirrorBehind
        expr: liftbridge_mirror_behind_seconds_max > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A mirror on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind its source"
          description: "`liftbridge mirror list` has the lag and the reasons."

      - alert: LiftbridgeUnderReplicated
        expr: max by (job) (liftbridge_cluster_partitions{trouble="under_replicated"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions lack a replica in sync"
          description: If another server fails, they may have no leader.

      - alert: LiftbridgeLogDamaged
        expr: liftbridge_log_damaged_offsets > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged messages that no other replica has repaired"
          description: Check the disk. `liftbridge cluster status` names the partitions.

      - alert: LiftbridgeLogDamageFound
        expr: sum by (job, instance) (increase(liftbridge_log_damage_found_total[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} has damaged messages within a day
          description: They are repaired from other replicas if there are any. Check the disk, and replace it if this happens again.

      - alert: LiftbridgeReplicasDiffer
        expr: liftbridge_scrub_differing_offsets > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} offsets with other messages than another replica"
          description: "`liftbridge log verify --against` shows which replica is wrong."

      # These two end after 15 minutes. A counter would not do, because a server often truncates before its first scrape.
      - alert: LiftbridgeTailTruncated
        expr: liftbridge_log_recently_truncated_messages{kind="tail"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has truncated {{ $value }} messages that a former leader may have acked"
          description: "`liftbridge cluster status` and the server's log say where they are kept."

      - alert: LiftbridgeCommittedMessagesTruncated
        expr: liftbridge_log_recently_truncated_messages{kind="committed"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has truncated {{ $value }} committed messages after an unclean election"
          description: "`liftbridge cluster status` and the server's log say where they are kept."

      - alert: LiftbridgeAcksSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(liftbridge_ack_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Publishers wait {{ $value | humanizeDuration }} for acks of {{ $labels.instance }}"
          description: The disk of the leader or of a follower is slow. Compare liftbridge_sync_seconds of the servers.

      - alert: LiftbridgeGroupLags
        expr: >-
          sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_group_lag)) > 1000
          and sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_group_lag))
          > sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_group_lag offset 15m))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} falls behind on stream {{ $labels.stream }}: {{ $value }} messages"
          description: Its consumers handle fewer messages than are published. `liftbridge group describe` shows them.

      - alert: LiftbridgeGroupStuck
        expr: max by (job, group, stream) (max_over_time(liftbridge_group_stuck[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is stuck on stream {{ $labels.stream }}"
          description: A member commits nothing while messages wait. `liftbridge cluster status` names it.

      - alert: LiftbridgeGroupMessagesWait
        expr: max by (job, group, stream) (liftbridge_group_lag_seconds) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A message of stream {{ $labels.stream }} has waited {{ $value | humanizeDuration }} for group {{ $labels.group }}"
          description: Start or add members. If the group no longer reads the stream, use `liftbridge group delete --stream`.

      # It ends an hour after the latest loss.
      - alert: LiftbridgeGroupLostMessages
        expr: >-
          sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_group_lost_messages) > 0
          unless max by (job, group, stream, partition) (liftbridge_group_lost_messages)
          == max by (job, group, stream, partition) (liftbridge_group_lost_messages offset 1h))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} has lost {{ $value }} messages of stream {{ $labels.stream }}"
          description: Retention or a purge removed them unread. Keep messages for longer, or add members.

      - alert: LiftbridgeGroupLagIncomplete
        expr: liftbridge_series_omitted{kind="group"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not report the lag of {{ $value }} positions of groups"
          description: Remove abandoned groups with `liftbridge group delete`, or raise http.metrics.max.partitions.

      - alert: LiftbridgeQueueWithoutWorkers
        expr: >-
          sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_queue_waiting_jobs)) > 0
          unless max by (job, group, stream) (liftbridge_queue_workers) > 0
          unless max by (job, group, stream) (liftbridge_queue_paused) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} of stream {{ $labels.stream }} has {{ $value }} waiting jobs and no worker"
          description: Start a worker before retention removes the jobs. `liftbridge queue describe` shows them.

      - alert: LiftbridgeQueueLags
        expr: >-
          sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_queue_waiting_jobs)) > 1000
          and sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_queue_waiting_jobs))
          > sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_queue_waiting_jobs offset 15m))
          and max by (job, group, stream) (liftbridge_queue_workers) > 0
          unless max by (job, group, stream) (liftbridge_queue_paused) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} falls behind on stream {{ $labels.stream }}: {{ $value }} jobs"
          description: Its workers finish fewer jobs than are published. Add workers.

      # The age of the oldest job would not do, because it includes the time for which a job was delayed.
      - alert: LiftbridgeQueueStuck
        expr: >-
          sum by (job, group, stream) (max by (job, group, stream, partition) (liftbridge_queue_waiting_jobs)) > 0
          and max by (job, group, stream) (liftbridge_queue_workers) > 0
          unless max by (job, group, stream) (liftbridge_queue_paused) > 0
          unless sum by (job, group, stream) (increase(liftbridge_queue_done_total[5m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} is stuck on stream {{ $labels.stream }}"
          description: Its workers have completed no job for half an hour while others wait. Check their logs.

      # Two deaths stay below the threshold, although `increase` extrapolates.
      - alert: LiftbridgeJobsDying
        expr: >-
          sum by (job, group, stream) (increase(liftbridge_queue_dead_letters_total[15m])) > 2.5
          and sum by (job, group, stream) (increase(liftbridge_queue_dead_letters_total[15m]))
          > sum by (job, group, stream) (increase(liftbridge_queue_done_total[15m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Most jobs of queue {{ $labels.group }} on stream {{ $labels.stream }} die"
          description: "`liftbridge queue dead` shows why. Retry them when the cause is fixed."

      - alert: LiftbridgeQueueMetricsIncomplete
        expr: liftbridge_series_omitted{kind="queue"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not report the jobs of {{ $value }} partitions of queues"
          description: Delete unused queues, or raise http.metrics.max.partitions.

      - alert: LiftbridgeQueueBlocked
        expr: liftbridge_queues_blocked > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} queues of {{ $labels.instance }} take no further jobs"
          description: "`liftbridge cluster status` names the queues, the reason and the remedy."

      - alert: LiftbridgeJobsLost
        expr: liftbridge_queues_with_lost_jobs > 0
        labels: {severity: critical}
        annotations:
          summary: "Retention has removed unfinished jobs from {{ $value }} queues of {{ $labels.instance }}"
          description: Raise the retention or add workers. The alert ends after a day, or with `liftbridge queue purge --lost`.

      - alert: LiftbridgeDelayBeyondRetention
        expr: liftbridge_delays_beyond_retention > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Retention is going to remove delayed jobs on {{ $labels.instance }} before they are due"
          description: Raise the retention of the streams that `liftbridge cluster status` names.

      - alert: LiftbridgeLoopLate
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(liftbridge_loop_delay_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers late"
          description: The machine is busy, or the server has more work than one core can do. Its log names what takes long.

      - alert: LiftbridgeNatsUnstable
        expr: sum by (job, instance) (increase(liftbridge_nats_reconnects_total[15m])) > 6
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} loses its connections to NATS again and again"
          description: Messages without an ack may be lost meanwhile. The logs of both servers have the reasons.

      - alert: LiftbridgeCertificateExpires
        expr: liftbridge_certificate_expiry_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate in {{ $labels.key }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: The server's log names it. Replace the file; the server notices that.

      - alert: LiftbridgeTokenExpires
        expr: liftbridge_token_expiry_seconds - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The last token of a client of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "`liftbridge token list` shows the client. Create another token for it, or revoke this one."

      - alert: LiftbridgeTransitionUnfinished
        expr: liftbridge_security_transition == 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had {{ $labels.key }} for more than a day"
          description: "`liftbridge cluster status` shows who still needs it. Remove the key to finish the transition."

      - alert: LiftbridgeFilesRunOut
        expr: process_open_fds{job="liftbridge"} / process_max_fds > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the files that it may open"
          description: Raise LimitNOFILE of the service, or `ulimit -n`.
