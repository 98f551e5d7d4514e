# promtool test rules monitoring/alerts_test.yml
# tests/outbox/metrics/test_alert_services.py repeats these tests with a second service.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: no alert fires on a healthy system
    interval: 1m
    input_series:
      - {series: 'outbox_relay_standing_by{job="outbox-relay", instance="a"}', values: '0x60'}
      - {series: 'outbox_relay_standing_by{job="outbox-relay", instance="b"}', values: '1x60'}
      - {series: 'outbox_identity_info{job="outbox-relay", instance="a", identity="1"}', values: '1x60'}
      - {series: 'outbox_identity_info{job="outbox-relay", instance="b", identity="1"}', values: '1x60'}
      - {series: 'outbox_problems{code="consumer-retrying", level="warning", consumer="wallet"}', values: '1x60'}
      - {series: 'outbox_problems{code="consumer-failing", level="error", consumer="wallet"}', values: '_x57 1 1 1'}  # a short outage
      - {series: 'outbox_relay_lost_events_total{stream="payments"}', values: '0x60'}
      - {series: 'outbox_redis_loss_seconds{recovery="complete"}', values: '7200+60x60'}
      - {series: 'outbox_server_up{server="redis"}', values: '1x60'}
      - {series: 'outbox_loop_progress_seconds{loop="worker-0"}', values: '0+60x60'}  # running a job that may take an hour
      - {series: 'outbox_loop_stands_still{loop="worker-0"}', values: '0x60'}
      - {series: 'outbox_loop_operation_seconds{loop="worker-1"}', values: '0+60x9 0x50'}
      - {series: 'outbox_backlog_seconds{topic="payments"}', values: '0 0.2 0 0x60'}
      - {series: 'outbox_group_unacknowledged_seconds{topic="payments", group="wallet"}', values: '0 0.2 0 0x60'}
      - {series: 'outbox_dead_letters{consumer="wallet", topic="payments"}', values: '0x60'}
      - {series: 'outbox_consumer_paused{consumer="wallet", reason="waiting"}', values: '0x60'}
      - {series: 'outbox_consumer_gaps{consumer="wallet", condition="backfilling"}', values: '1x60'}
      - {series: 'outbox_consumer_gaps{consumer="wallet", condition="stalled"}', values: '0x60'}
      - {series: 'outbox_queue_jobs{queue="mail", status="orphaned"}', values: '0 1 0 0x60'}
      - {series: 'outbox_schedule_overdue_seconds{consumer="reports", type="invoice"}', values: '0x58 30 90'}  # a deployment
      - {series: 'outbox_redis_memory_ratio', values: '0.3x60'}
      - {series: 'outbox_oldest_transaction_seconds', values: '1x60'}
    alert_rule_test:
      - {eval_time: 1h, alertname: OutboxEventsLost}
      - {eval_time: 1h, alertname: OutboxRedisDataLost}
      - {eval_time: 1h, alertname: OutboxEventsNotRepublished}
      - {eval_time: 1h, alertname: OutboxConsumerGap}
      - {eval_time: 1h, alertname: OutboxServerAway}
      - {eval_time: 1h, alertname: OutboxRelayMissing}
      - {eval_time: 1h, alertname: OutboxLoopStandsStill}
      - {eval_time: 10m, alertname: OutboxHandlerSlow}
      - {eval_time: 1h, alertname: OutboxBacklogOld}
      - {eval_time: 1h, alertname: OutboxStreamPaused}
      - {eval_time: 1h, alertname: OutboxGroupStill}
      - {eval_time: 1h, alertname: OutboxGroupBehind}
      - {eval_time: 1h, alertname: OutboxConsumerFailing}
      - {eval_time: 1h, alertname: OutboxConsumerPaused}
      - {eval_time: 1h, alertname: OutboxOperatorPause}
      - {eval_time: 1h, alertname: OutboxDeadLetters}
      - {eval_time: 1h, alertname: OutboxJobsOrphaned}
      - {eval_time: 1h, alertname: OutboxScheduleOverdue}
      - {eval_time: 1h, alertname: OutboxRedisMemory}
      - {eval_time: 1h, alertname: OutboxOldTransaction}
      - {eval_time: 1h, alertname: OutboxStatusError}

  - name: a stopped consumer with dead letters
    interval: 1m
    input_series:
      # Two relays report the same group.
      - {series: 'outbox_group_unacknowledged_seconds{topic="payments", group="wallet", instance="a"}', values: '0+60x30'}
      - {series: 'outbox_group_unacknowledged_seconds{topic="payments", group="wallet", instance="b"}', values: '0+60x30'}
      - {series: 'outbox_dead_letters{consumer="wallet", topic="payments", instance="a"}', values: '3x30'}
      - {series: 'outbox_dead_letters{consumer="wallet", topic="payments", instance="b"}', values: '3x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxGroupStill
        exp_alerts:
          - exp_labels: {severity: critical, topic: payments, group: wallet}
            exp_annotations:
              summary: Consumer wallet is making no progress on topic payments
              description: Its oldest unacknowledged event has not changed for 15 minutes. Check that it is running.
      - eval_time: 20m
        alertname: OutboxGroupBehind
        exp_alerts:
          - exp_labels: {severity: warning, topic: payments, group: wallet}
            exp_annotations:
              summary: Consumer wallet is lagging on topic payments
              description: Its oldest unacknowledged event was published 20m 0s ago.
      - eval_time: 20m
        alertname: OutboxDeadLetters
        exp_alerts:
          - exp_labels: {severity: critical, consumer: wallet, topic: payments}
            exp_annotations:
              summary: Consumer wallet has dead letters in topic payments
              description: 3 events were not applied and will not be retried automatically. Requeue or discard them.

  - name: no relay has ever run
    interval: 1m
    input_series: []
    alert_rule_test:
      - eval_time: 3m
        alertname: OutboxRelayMissing
        exp_alerts:
          - &no_relay
            exp_labels: {severity: critical}
            exp_annotations:
              summary: No relay is running
              description: Recorded events are not being published. Start a relay.

  - name: the last relay stops
    interval: 1m
    input_series:
      - {series: 'outbox_relay_standing_by{instance="a"}', values: '0x5 stale'}
      - {series: 'outbox_relay_standing_by{instance="b"}', values: '1x5 0x4 stale'}
      - {series: 'outbox_identity_info{instance="a", identity="1"}', values: '1x5 stale'}
      - {series: 'outbox_identity_info{instance="b", identity="1"}', values: '1x10 stale'}
    alert_rule_test:
      - {eval_time: 10m, alertname: OutboxRelayMissing}
      - {eval_time: 14m, alertname: OutboxRelayMissing, exp_alerts: [*no_relay]}

  - name: a relay that cannot reach PostgreSQL is not missing
    interval: 1m
    input_series:
      - {series: 'outbox_relay_standing_by{instance="a"}', values: '0x20'}
      - {series: 'outbox_identity_info{instance="a", identity="1"}', values: '1x5 stale'}
    alert_rule_test:
      - {eval_time: 20m, alertname: OutboxRelayMissing}

  - name: endless retries, and errors without an alert of their own
    interval: 1m
    input_series:
      - {series: 'outbox_problems{code="consumer-failing", level="error", consumer="wallet", instance="a"}', values: '1x10'}
      - {series: 'outbox_problems{code="consumer-failing", level="error", consumer="wallet", instance="b"}', values: '1x10'}
      - {series: 'outbox_problems{code="outbox-refused", level="error", consumer="audit"}', values: '2x10'}
      - {series: 'outbox_problems{code="table-unrecorded", level="error"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxConsumerFailing
        exp_alerts:
          - exp_labels: {severity: critical, consumer: wallet}
            exp_annotations:
              summary: Consumer wallet keeps failing
              description: "Its events or jobs are being retried without success. To see the errors, run: consumer waiting wallet"
      - eval_time: 6m
        alertname: OutboxStatusError
        exp_alerts:
          - exp_labels: {severity: critical, code: outbox-refused, consumer: audit}
            exp_annotations:
              summary: The status reports outbox-refused for consumer audit
              description: "To see the problem and its remedy, run: outbox status"
          - exp_labels: {severity: critical, code: table-unrecorded}
            exp_annotations:
              summary: The status reports table-unrecorded
              description: "To see the problem and its remedy, run: outbox status"

  - name: a stall raises one alert, with or without unacknowledged events
    interval: 1m
    input_series:
      - {series: 'outbox_problems{code="consumer-stalled", level="error", consumer="wallet"}', values: '1x10'}
      - {series: 'outbox_problems{code="consumer-stalled", level="error", consumer="audit"}', values: '1x10'}
      - {series: 'outbox_group_unacknowledged_seconds{topic="payments", group="wallet"}', values: '60+60x10'}
      - {series: 'outbox_group_unacknowledged_seconds{topic="payments", group="audit"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxStatusError
        exp_alerts:
          - exp_labels: {severity: critical, code: consumer-stalled, consumer: audit}
            exp_annotations:
              summary: The status reports consumer-stalled for consumer audit
              description: "To see the problem and its remedy, run: outbox status"

  - name: a new consumer has skipped events
    interval: 1m
    input_series:
      - {series: 'outbox_consumer_gaps{consumer="wallet", condition="skipped"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxConsumerGap
        exp_alerts:
          - exp_labels: {severity: warning, consumer: wallet, condition: skipped}
            exp_annotations:
              summary: "Consumer wallet may be missing events"
              description: "Condition: skipped. Run: consumer gaps list wallet"

  - name: a slow consumer is lagging but not stalled
    interval: 1m
    input_series:
      - {series: 'outbox_group_unacknowledged_seconds{topic="payments", group="wallet"}', values: '400+30x30'}
    alert_rule_test:
      - {eval_time: 25m, alertname: OutboxGroupStill}
      - eval_time: 25m
        alertname: OutboxGroupBehind
        exp_alerts:
          - exp_labels: {severity: warning, topic: payments, group: wallet}
            exp_annotations:
              summary: Consumer wallet is lagging on topic payments
              description: Its oldest unacknowledged event was published 19m 10s ago.

  - name: a pause by an operator is not a stall
    interval: 1m
    input_series:
      - {series: 'outbox_group_unacknowledged_seconds{topic="payments", group="wallet"}', values: '0+60x30'}
      - {series: 'outbox_problems{code="operator-pause", level="warning", consumer="wallet"}', values: '1x30'}
      - {series: 'outbox_consumer_operator_pause_seconds{consumer="wallet", instance="a"}', values: '0+60x30'}
      - {series: 'outbox_consumer_operator_pause_seconds{consumer="wallet", instance="b"}', values: '0+60x30'}
      - {series: 'outbox_consumer_operator_pause_seconds{consumer="audit", instance="a"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 25m, alertname: OutboxGroupStill}
      - {eval_time: 25m, alertname: OutboxGroupBehind}
      - eval_time: 25m
        alertname: OutboxOperatorPause
        exp_alerts:
          - exp_labels: {severity: warning, consumer: wallet}
            exp_annotations:
              summary: Consumer wallet is paused by an operator
              description: "It was paused 25m 0s ago. To end the pause, run: consumer resume wallet"

  - name: missed schedules of a stopped, a busy and a hanging consumer
    interval: 1m
    input_series:
      - {series: 'outbox_schedule_overdue_seconds{consumer="reports", type="invoice", instance="a"}', values: '0+60x10'}
      - {series: 'outbox_schedule_overdue_seconds{consumer="reports", type="invoice", instance="b"}', values: '0+60x10'}
      - {series: 'outbox_schedule_overdue_seconds{consumer="mailer", type="digest", instance="a"}', values: '0+60x10'}
      - {series: 'outbox_problems{code="schedule-overdue", level="error", consumer="reports", instance="a"}', values: '_ _ 1x8'}
      - {series: 'outbox_problems{code="schedule-overdue", level="warning", consumer="mailer", instance="a"}', values: '_ _ 1x8'}
      - {series: 'outbox_schedule_overdue_seconds{consumer="crm", type="sync", instance="a"}', values: '3600+60x10'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxScheduleOverdue
        exp_alerts:
          - exp_labels: {severity: critical, consumer: reports, type: invoice}
            exp_annotations:
              summary: Schedule invoice of consumer reports is overdue
              description: Its run has waited 5m 0s for a worker. Check that the consumer is running.
          - exp_labels: {severity: critical, consumer: crm, type: sync}
            exp_annotations:
              summary: Schedule sync of consumer crm is overdue
              description: Its run has waited 1h 5m 0s for a worker. Check that the consumer is running.

  - name: servers, loops, pauses and losses
    interval: 1m
    input_series:
      - {series: 'outbox_server_up{server="redis", instance="a"}', values: '0x20'}
      - {series: 'outbox_server_up{server="postgresql", instance="a"}', values: '1x11 0x8'}  # briefly, and from one instance
      - {series: 'outbox_server_up{server="postgresql", instance="b"}', values: '1x20'}
      - {series: 'outbox_loop_stands_still{job="outbox-consumer", instance="a", loop="worker-0"}', values: '1x20'}
      - {series: 'outbox_loop_operation_seconds{job="outbox-consumer", instance="a", loop="worker-0"}', values: '0+60x20'}
      - {series: 'outbox_backlog_seconds{topic="payments"}', values: '0+60x20'}
      - {series: 'outbox_stream_paused{stream="payments", reason="length"}', values: '1x20'}
      - {series: 'outbox_consumer_paused{consumer="wallet", reason="dead_letters"}', values: '1x20'}
      - {series: 'outbox_queue_jobs{queue="mail", status="orphaned"}', values: '4x20'}
      - {series: 'outbox_redis_memory_ratio', values: '0.75x20'}
      - {series: 'outbox_oldest_transaction_seconds', values: '7200x20'}
      - {series: 'outbox_relay_lost_events_total{stream="payments"}', values: '2x20'}
      - {series: 'outbox_consumer_gaps{consumer="wallet", condition="expired"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxConsumerGap
        exp_alerts:
          - exp_labels: {severity: critical, consumer: wallet, condition: expired}
            exp_annotations:
              summary: "Consumer wallet may be missing events"
              description: "Condition: expired. Run: consumer gaps list wallet"
      - eval_time: 15m
        alertname: OutboxServerAway
        exp_alerts:
          - exp_labels: {severity: critical, server: redis}
            exp_annotations:
              summary: redis is unavailable
              description: Relays or consumers cannot reach the server. No events are lost; processing resumes when it recovers.
      - eval_time: 15m
        alertname: OutboxLoopStandsStill
        exp_alerts:
          - exp_labels: {severity: critical, job: outbox-consumer, instance: a, loop: worker-0}
            exp_annotations:
              summary: worker-0 on a is stalled
              description: Request /livez from the process to see the current operation and its duration.
      - eval_time: 15m
        alertname: OutboxHandlerSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: outbox-consumer, instance: a, loop: worker-0}
            exp_annotations:
              summary: A handler of worker-0 on a has run for over 10 minutes
              description: Request /livez from the process to see the handler and its event.
      - eval_time: 15m
        alertname: OutboxBacklogOld
        exp_alerts:
          - exp_labels: {severity: critical, topic: payments}
            exp_annotations:
              summary: Events in topic payments are not being published
              description: The oldest unpublished event was committed 15m 0s ago.
      - eval_time: 15m
        alertname: OutboxStreamPaused
        exp_alerts:
          - exp_labels: {severity: critical, stream: payments, reason: length}
            exp_annotations:
              summary: Stream payments is paused (length)
              description: New events stay in the outbox until publishing resumes.
      - eval_time: 15m
        alertname: OutboxConsumerPaused
        exp_alerts:
          - exp_labels: {severity: critical, consumer: wallet, reason: dead_letters}
            exp_annotations:
              summary: Consumer wallet is paused
              description: Processing is paused because too many events were dead-lettered recently.
      - eval_time: 15m
        alertname: OutboxJobsOrphaned
        exp_alerts:
          - exp_labels: {severity: warning, queue: mail}
            exp_annotations:
              summary: Orphaned jobs in queue mail
              description: 4 jobs have expired claims and no worker has taken over. Check that the consumer is running.
      - eval_time: 15m
        alertname: OutboxRedisMemory
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Redis memory is 75% full
              description: The relay pauses all streams at OUTBOX_MAX_MEMORY_SHARE, 80% by default.
      - eval_time: 15m
        alertname: OutboxOldTransaction
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A transaction has been open for 2h 0m 0s
              description: Publishing continues, but VACUUM cannot remove rows deleted or updated since it began.
      - eval_time: 15m
        alertname: OutboxEventsLost
        exp_alerts:
          - exp_labels: {severity: critical, stream: payments}
            exp_annotations:
              summary: PostgreSQL lost events that were published to stream payments
              description: 2 events were published before a database failover or restore and may have been applied.

  - name: a repaired data loss in Redis warns once for an hour
    interval: 1m
    input_series:
      - {series: 'outbox_redis_loss_seconds{instance="a", recovery="unfinished"}', values: '0 60 stale'}
      - {series: 'outbox_redis_loss_seconds{instance="a", recovery="complete"}', values: '_ _ 120+60x70'}
      - {series: 'outbox_redis_loss_seconds{instance="b", recovery="complete"}', values: '_ _ 120+60x70'}
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxRedisDataLost
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Redis has lost data
              description: "A relay detected it 10m 0s ago. To see what was republished, run: outbox status"
      - {eval_time: 6m, alertname: OutboxEventsNotRepublished}
      - {eval_time: 61m, alertname: OutboxRedisDataLost}

  - name: an unfinished recovery keeps alerting, and an incomplete one alerts for a day
    interval: 1m
    input_series:
      - {series: 'outbox_redis_loss_seconds{instance="a", recovery="unfinished"}', values: '85800+60x20'}
      - {series: 'outbox_redis_loss_seconds{instance="b", recovery="incomplete"}', values: '85800+60x20'}
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxEventsNotRepublished
        exp_alerts:
          - &unfinished
            exp_labels: {severity: critical, recovery: unfinished}
            exp_annotations:
              summary: The recovery from data loss in Redis is unfinished
              description: "Some events have not been republished. To see their topics, run: outbox status"
          - exp_labels: {severity: critical, recovery: incomplete}
            exp_annotations:
              summary: The recovery from data loss in Redis is incomplete
              description: "Some events have not been republished. To see their topics, run: outbox status"
      - eval_time: 15m
        alertname: OutboxEventsNotRepublished
        exp_alerts: [*unfinished]
