# Alerts for relays and consumers. Each has a section in docs/operations/runbook.md.
#
# Several processes report the same server state, so `max by` deduplicates it. The thresholds assume that events
# should be applied within seconds; raise them if yours may take longer.
groups:
  - name: outbox
    rules:
      - alert: OutboxEventsLost
        expr: max by (stream) (outbox_relay_lost_events_total) > 0
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL lost events that were published to stream {{ $labels.stream }}"
          description: "{{ $value }} events were published before a database failover or restore and may have been applied."

      - alert: OutboxRedisDataLost
        expr: min(outbox_redis_loss_seconds) < 3600
        labels: {severity: warning}
        annotations:
          summary: "Redis has lost data"
          description: "A relay detected it {{ $value | humanizeDuration }} ago. To see what was republished, run: outbox status"

      - alert: OutboxEventsNotRepublished
        # Nothing can complete an incomplete recovery, so that alert ends after a day.
        expr: min by (recovery) (outbox_redis_loss_seconds{recovery="unfinished"} or outbox_redis_loss_seconds{recovery="incomplete"} < 86400)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The recovery from data loss in Redis is {{ $labels.recovery }}"
          description: "Some events have not been republished. To see their topics, run: outbox status"

      - alert: OutboxServerAway
        expr: max by (server) (outbox_server_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.server }} is unavailable"
          description: "No relay or consumer can reach the server. No events are lost; processing resumes when it recovers."

      - alert: OutboxRelayMissing
        expr: absent(outbox_relay_standing_by)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No relay is running"
          description: "Recorded events are not being published. Start a relay."

      - alert: OutboxLoopStandsStill
        expr: max by (job, instance, loop) (outbox_loop_stands_still) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.loop }} on {{ $labels.instance }} is stalled"
          description: "Request /livez from the process to see the current operation and its duration."

      - alert: OutboxHandlerSlow
        expr: max by (job, instance, loop) (outbox_loop_operation_seconds{loop!="relay"}) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A handler of {{ $labels.loop }} on {{ $labels.instance }} has run for over 10 minutes"
          description: "Request /livez from the process to see the handler and its event."

      - alert: OutboxBacklogOld
        expr: max by (topic) (outbox_backlog_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Events in topic {{ $labels.topic }} are not being published"
          description: "The oldest unpublished event was committed {{ $value | humanizeDuration }} ago."

      - alert: OutboxStreamPaused
        expr: max by (stream, reason) (outbox_stream_paused) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Stream {{ $labels.stream }} is paused ({{ $labels.reason }})"
          description: "New events stay in the outbox until publishing resumes."

      - alert: OutboxGroupStill
        # Without progress, the age of the oldest event increases by one second per second.
        # This alert and the next exclude consumers that an operator has paused.
        expr: (min_over_time(max by (topic, group) (outbox_group_unacknowledged_seconds)[10m:1m]) > 0 and deriv(max by (topic, group) (outbox_group_unacknowledged_seconds)[10m:1m]) > 0.95) unless on (group) label_replace(outbox_consumer_operator_pause_seconds > 0, "group", "$1", "consumer", "(.+)")
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Consumer {{ $labels.group }} is making no progress on topic {{ $labels.topic }}"
          description: "Its oldest unacknowledged event has not changed for 15 minutes. Check that it is running."

      - alert: OutboxGroupBehind
        expr: max by (topic, group) (outbox_group_unacknowledged_seconds) > 300 unless on (group) label_replace(outbox_consumer_operator_pause_seconds > 0, "group", "$1", "consumer", "(.+)")
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.group }} is lagging on topic {{ $labels.topic }}"
          description: "Its oldest unacknowledged event was published {{ $value | humanizeDuration }} ago."

      - alert: OutboxConsumerPaused
        expr: max by (consumer, reason) (outbox_consumer_paused) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Consumer {{ $labels.consumer }} is paused"
          description: "{{ if eq $labels.reason `dead_letters` }}Processing is paused because too many events were dead-lettered recently.{{ else if eq $labels.reason `copy` }}The database is refused as a copy, because another database consumes the same streams.{{ else }}Reading is paused because too many events are awaiting a retry.{{ end }}"

      - alert: OutboxOperatorPause
        expr: max by (consumer) (outbox_consumer_operator_pause_seconds) > 900
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} is paused by an operator"
          description: "It was paused {{ $value | humanizeDuration }} ago. To end the pause, run: consumer resume {{ $labels.consumer }}"

      - alert: OutboxConsumerGap
        expr: max by (consumer, condition) (outbox_consumer_gaps{condition!="backfilling"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} may be missing events"
          description: "Condition: {{ $labels.condition }}. Run: consumer gaps list {{ $labels.consumer }}"

      - alert: OutboxDeadLetters
        expr: max by (consumer, topic) (outbox_dead_letters) > 0
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} has dead letters in topic {{ $labels.topic }}"
          description: "{{ $value }} events were not applied and will not be retried automatically. Requeue or discard them."

      - alert: OutboxJobsOrphaned
        expr: max by (queue) (outbox_queue_jobs{status="orphaned"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Orphaned jobs in queue {{ $labels.queue }}"
          description: "{{ $value }} jobs have expired claims and no worker has taken over. Check that the consumer is running."

      - alert: OutboxScheduleOverdue
        # Only a running worker exports outbox_consumer_paused. With one, the run may be waiting behind other jobs.
        expr: (max by (consumer, type) (outbox_schedule_overdue_seconds) > 60 unless on (consumer) outbox_consumer_paused) or max by (consumer, type) (outbox_schedule_overdue_seconds) > 3600
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Schedule {{ $labels.type }} of consumer {{ $labels.consumer }} is overdue"
          description: "Its run has waited {{ $value | humanizeDuration }} for a worker. Check that the consumer is running."

      - alert: OutboxRedisMemory
        expr: max(outbox_redis_memory_ratio) > 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Redis memory is {{ $value | humanizePercentage }} full"
          description: "The relay pauses all streams at OUTBOX_MAX_MEMORY_SHARE, 80% by default."

      - alert: OutboxOldTransaction
        expr: max(outbox_oldest_transaction_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A transaction has been open for {{ $value | humanizeDuration }}"
          description: "Publishing continues, but VACUUM cannot remove rows deleted or updated since it began."
