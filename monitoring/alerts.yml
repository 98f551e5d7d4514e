# Alerts for relays and consumers. Each has a section in docs/operations/runbook.md.
#
# An alert that stands for an error of `outbox status --check` is critical.
# The thresholds assume that events should be applied within seconds; raise them if yours may take longer.
#
# Several processes report the same server state, so `max by` deduplicates it. Every aggregation keeps the target
# labels that tell services apart and outlast a deployment: `namespace, job, service, app_kubernetes_io_name`.
# If another label distinguishes your services, such as `cluster`, add it wherever that list appears.
groups:
  - name: outbox
    rules:
      - alert: OutboxEventsLost
        expr: max by (namespace, job, service, app_kubernetes_io_name, stream) (outbox_relay_lost_events_total) > 0
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL lost events that were published to stream {{ $labels.stream }}"
          description: "{{ $value }} events were published before a database failover or restore and may have been applied."

      - alert: OutboxRedisDataLost
        expr: min by (namespace, job, service, app_kubernetes_io_name) (outbox_redis_loss_seconds) < 3600
        labels: {severity: warning}
        annotations:
          summary: "Redis has lost data"
          description: "A relay detected it {{ $value | humanizeDuration }} ago. To see what was republished, run: outbox status"

      - alert: OutboxEventsNotRepublished
        # Nothing can complete an incomplete recovery, so that alert ends after a day.
        expr: |
          min by (namespace, job, service, app_kubernetes_io_name, recovery) (
            outbox_redis_loss_seconds{recovery="unfinished"} or outbox_redis_loss_seconds{recovery="incomplete"} < 86400
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The recovery from data loss in Redis is {{ $labels.recovery }}"
          description: "Some events have not been republished. To see their topics, run: outbox status"

      - alert: OutboxServerAway
        # Either no process reaches the server, or one has not for five minutes: services with the same labels can have
        # different servers.
        expr: |
          max by (namespace, job, service, app_kubernetes_io_name, server) (outbox_server_up) == 0
          or max by (namespace, job, service, app_kubernetes_io_name, server) (
            outbox_server_up == 0 and max_over_time(outbox_server_up[4m]) == 0 and outbox_server_up offset 4m
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.server }} is unavailable"
          description: "Relays or consumers cannot reach the server. No events are lost; processing resumes when it recovers."

      - alert: OutboxRelayMissing
        # The first clause finds a service that had a relay within the last day, and has none now.
        # The second does the same by the outbox's identity, for services that have the same labels. It stays quiet
        # while one of their relays cannot report its identity, because that relay may be the missing one.
        # The third covers a site whose relay has never run.
        expr: |
          (
            group by (namespace, job, service, app_kubernetes_io_name) (last_over_time(outbox_relay_standing_by[1d]))
            unless on (namespace, job, service, app_kubernetes_io_name) outbox_relay_standing_by
          )
          or on (namespace, job, service, app_kubernetes_io_name) (
            group by (namespace, job, service, app_kubernetes_io_name, identity) (last_over_time(outbox_identity_info[1d]))
            unless on (namespace, job, service, app_kubernetes_io_name, identity) outbox_identity_info
            unless on (namespace, job, service, app_kubernetes_io_name) (
              outbox_relay_standing_by unless on (job, instance) outbox_identity_info
            )
          )
          or on () absent(outbox_relay_standing_by)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No relay is running"
          description: "Recorded events are not being published. Start a relay."

      - alert: OutboxLoopStandsStill
        expr: max by (namespace, job, service, app_kubernetes_io_name, instance, loop) (outbox_loop_stands_still) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.loop }} on {{ $labels.instance }} is stalled"
          description: "Request /livez from the process to see the current operation and its duration."

      - alert: OutboxHandlerSlow
        expr: max by (namespace, job, service, app_kubernetes_io_name, instance, loop) (outbox_loop_operation_seconds{loop!="relay"}) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A handler of {{ $labels.loop }} on {{ $labels.instance }} has run for over 10 minutes"
          description: "Request /livez from the process to see the handler and its event."

      - alert: OutboxBacklogOld
        expr: max by (namespace, job, service, app_kubernetes_io_name, topic) (outbox_backlog_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Events in topic {{ $labels.topic }} are not being published"
          description: "The oldest unpublished event was committed {{ $value | humanizeDuration }} ago."

      - alert: OutboxStreamPaused
        expr: max by (namespace, job, service, app_kubernetes_io_name, stream, reason) (outbox_stream_paused) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Stream {{ $labels.stream }} is paused ({{ $labels.reason }})"
          description: "New events stay in the outbox until publishing resumes."

      - alert: OutboxGroupStill
        # Without progress, the age of the oldest event increases by one second per second.
        # This alert and the next exclude consumers that an operator has paused. The pause is taken from the same relay,
        # because a consumer's name can also occur in another service.
        expr: |
          max by (namespace, job, service, app_kubernetes_io_name, topic, group) (
            outbox_group_unacknowledged_seconds > 0
            unless on (job, instance, group)
            label_replace(outbox_problems{code="operator-pause"}, "group", "$1", "consumer", "(.+)")
          )
          and min_over_time(
            max by (namespace, job, service, app_kubernetes_io_name, topic, group) (outbox_group_unacknowledged_seconds)[10m:1m]
          ) > 0
          and deriv(
            max by (namespace, job, service, app_kubernetes_io_name, topic, group) (outbox_group_unacknowledged_seconds)[10m:1m]
          ) > 0.95
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Consumer {{ $labels.group }} is making no progress on topic {{ $labels.topic }}"
          description: "Its oldest unacknowledged event has not changed for 15 minutes. Check that it is running."

      - alert: OutboxGroupBehind
        expr: |
          max by (namespace, job, service, app_kubernetes_io_name, topic, group) (
            outbox_group_unacknowledged_seconds > 300
            unless on (job, instance, group)
            label_replace(outbox_problems{code="operator-pause"}, "group", "$1", "consumer", "(.+)")
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.group }} is lagging on topic {{ $labels.topic }}"
          description: "Its oldest unacknowledged event was published {{ $value | humanizeDuration }} ago."

      - alert: OutboxConsumerFailing
        expr: max by (namespace, job, service, app_kubernetes_io_name, consumer) (outbox_problems{code="consumer-failing"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Consumer {{ $labels.consumer }} keeps failing"
          description: "Its events or jobs are being retried without success. To see the errors, run: consumer waiting {{ $labels.consumer }}"

      - alert: OutboxConsumerPaused
        expr: max by (namespace, job, service, app_kubernetes_io_name, consumer, reason) (outbox_consumer_paused) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Consumer {{ $labels.consumer }} is paused"
          description: "{{ if eq $labels.reason `dead_letters` }}Processing is paused because too many events were dead-lettered recently.{{ else if eq $labels.reason `copy` }}The database is refused as a copy, because another database consumes the same streams.{{ else }}Reading is paused because too many events are awaiting a retry.{{ end }}"

      - alert: OutboxOperatorPause
        expr: max by (namespace, job, service, app_kubernetes_io_name, consumer) (outbox_consumer_operator_pause_seconds) > 900
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} is paused by an operator"
          description: "It was paused {{ $value | humanizeDuration }} ago. To end the pause, run: consumer resume {{ $labels.consumer }}"

      - alert: OutboxConsumerGap
        expr: max by (namespace, job, service, app_kubernetes_io_name, consumer, condition) (outbox_consumer_gaps{condition!="backfilling"}) > 0
        for: 5m
        labels: {severity: '{{ if eq $labels.condition `skipped` }}warning{{ else }}critical{{ end }}'}
        annotations:
          summary: "Consumer {{ $labels.consumer }} may be missing events"
          description: "Condition: {{ $labels.condition }}. Run: consumer gaps list {{ $labels.consumer }}"

      - alert: OutboxDeadLetters
        expr: max by (namespace, job, service, app_kubernetes_io_name, consumer, topic) (outbox_dead_letters) > 0
        labels: {severity: critical}
        annotations:
          summary: "Consumer {{ $labels.consumer }} has dead letters in topic {{ $labels.topic }}"
          description: "{{ $value }} events were not applied and will not be retried automatically. Requeue or discard them."

      - alert: OutboxJobsOrphaned
        expr: max by (namespace, job, service, app_kubernetes_io_name, queue) (outbox_queue_jobs{status="orphaned"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Orphaned jobs in queue {{ $labels.queue }}"
          description: "{{ $value }} jobs have expired claims and no worker has taken over. Check that the consumer is running."

      - alert: OutboxScheduleOverdue
        # While a worker is running, the run may be waiting behind other jobs, which is an error only after an hour.
        expr: |
          max by (namespace, job, service, app_kubernetes_io_name, consumer, type) (
            outbox_schedule_overdue_seconds > 60
            and on (job, instance, consumer) outbox_problems{code="schedule-overdue", level="error"}
            or outbox_schedule_overdue_seconds > 3600
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Schedule {{ $labels.type }} of consumer {{ $labels.consumer }} is overdue"
          description: "Its run has waited {{ $value | humanizeDuration }} for a worker. Check that the consumer is running."

      - alert: OutboxRedisMemory
        expr: max by (namespace, job, service, app_kubernetes_io_name) (outbox_redis_memory_ratio) > 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Redis memory is {{ $value | humanizePercentage }} full"
          description: "The relay pauses all streams at OUTBOX_MAX_MEMORY_SHARE, 80% by default."

      - alert: OutboxOldTransaction
        expr: max by (namespace, job, service, app_kubernetes_io_name) (outbox_oldest_transaction_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A transaction has been open for {{ $value | humanizeDuration }}"
          description: "Publishing continues, but VACUUM cannot remove rows deleted or updated since it began."

      - alert: OutboxStatusError
        # Every error of `outbox status --check`, except those that an alert above covers.
        # OutboxGroupStill covers a stalled consumer only if it has unacknowledged events.
        expr: |
          max by (namespace, job, service, app_kubernetes_io_name, code, consumer) (
            outbox_problems{
              level="error",
              code!~"redis-unavailable|redis-data-lost|backlog-old|stream-paused|schedule-overdue|dead-letters",
              code!~"consumer-failing|consumer-stalled|consumer-paused|consumer-gap|database-copy"
            }
            or (
              outbox_problems{code="consumer-stalled"}
              unless on (job, instance, consumer)
              label_replace(outbox_group_unacknowledged_seconds > 0, "consumer", "$1", "group", "(.+)")
            )
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The status reports {{ $labels.code }}{{ with $labels.consumer }} for consumer {{ . }}{{ end }}"
          description: "To see the problem and its remedy, run: outbox status"
