# A complete installation on one machine: PostgreSQL, Valkey, one relay, one consumer, the dashboard.
#
#   docker compose up -d                                 docker compose --profile demo run --rm demo
#   docker compose ps                                    docker compose --profile monitoring up -d
#   docker compose logs dashboard   (the login URL)      docker compose down -v      (deletes the data)
#
# Set POSTGRES_PASSWORD before the first start. The default is for development: nothing listens beyond this machine.

x-app: &app
  image: ${OUTBOX_IMAGE:-outbox-consumer}
  build: .
  environment: &environment
    DATABASE_URL: postgresql://outbox@postgres:5432/outbox  # or DATABASE_URL_FILE: /run/secrets/…, containing the whole URL
    PGPASSWORD: ${POSTGRES_PASSWORD:-development}  # separate from the URL, so that it may contain any character
    REDIS_URL: redis://valkey:6379/0
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-worker: &worker
  <<: *app
  healthcheck:
    # Unhealthy while a loop is stalled or a server is unavailable. Compose does not restart unhealthy containers.
    # Orchestrators that do should probe /livez, which fails only when a restart helps.
    test: ["CMD", "python", "-c", "import urllib.request; urllib.request.urlopen('http://127.0.0.1:9464/readyz', timeout=4)"]
    interval: 10s
    timeout: 30s  # includes starting Python, which can take seconds on a busy host; the request has its own limit
    retries: 3
    start_period: 15s
  restart: unless-stopped
  stop_grace_period: 30s  # time to finish running handlers; unfinished events are redelivered
  depends_on:
    migrate:
      condition: service_completed_successfully
    valkey:
      condition: service_healthy

services:
  postgres:
    image: postgres:18
    restart: unless-stopped
    stop_grace_period: 1m
    shm_size: 256m
    environment:
      POSTGRES_USER: outbox
      POSTGRES_DB: outbox
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-development}
    volumes: ["postgres:/var/lib/postgresql"]
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${POSTGRES_PORT:-5432}:5432"]
    healthcheck:
      # Use TCP: while the image initializes the database, the server listens on its socket only.
      test: ["CMD", "pg_isready", "--quiet", "--host=127.0.0.1", "--username=outbox", "--dbname=outbox"]
      interval: 2s
      timeout: 5s
      retries: 30

  valkey:
    image: valkey/valkey:9
    # Eviction would delete unread events. The relay pauses at 80% of maxmemory.
    command:
      ["valkey-server", "--appendonly", "yes", "--maxmemory-policy", "noeviction", "--maxmemory", "${VALKEY_MAXMEMORY:-1gb}"]
    restart: unless-stopped
    stop_grace_period: 1m
    read_only: true
    volumes: ["valkey:/data"]
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${VALKEY_PORT:-6379}:6379"]
    healthcheck:
      test: ["CMD-SHELL", "valkey-cli ping | grep -q PONG"]  # not LOADING
      interval: 2s
      timeout: 5s
      retries: 30

  migrate:
    <<: *app
    command:
      - sh
      - -c
      - >-
        python -m examples.wallet.payments.migrate && outbox migrate &&
        python -m examples.wallet.wallets.migrate && consumer migrate
    depends_on:
      postgres:
        condition: service_healthy

  relay:
    <<: *worker
    command: ["outbox", "relay"]
    environment:
      <<: *environment
      OUTBOX_HTTP_HOST: 0.0.0.0  # for Prometheus; the port is not published
      OUTBOX_HTTP_PORT: 9464

  consumer:
    <<: *worker
    command: ["consumer", "run", "examples.wallet.wallets.handlers:wallet"]
    environment:
      <<: *environment
      CONSUMER_HTTP_HOST: 0.0.0.0
      CONSUMER_HTTP_PORT: 9464

  dashboard:
    <<: *worker
    command: ["outbox", "dashboard", "--host", "0.0.0.0"]
    environment:
      <<: *environment
      OUTBOX_DASHBOARD_TOKEN: ${OUTBOX_DASHBOARD_TOKEN:-}  # if empty, each start generates one and logs the login URL
      OUTBOX_DASHBOARD_URL: http://localhost:${DASHBOARD_PORT:-8650}
    ports: ["127.0.0.1:${DASHBOARD_PORT:-8650}:8650"]  # not BIND_ADDRESS: the token would cross the network without TLS
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8650/login', timeout=4)"]
      interval: 10s
      timeout: 30s
      start_period: 15s

  demo:
    <<: *app
    profiles: [demo]
    command: ["python", "-m", "examples.wallet.compose"]
    depends_on:  # the demo itself waits for delivery, and names the container that fails
      - relay
      - consumer
      - dashboard

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    read_only: true
    volumes: ["./monitoring:/etc/prometheus:ro", "prometheus:/prometheus"]
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${PROMETHEUS_PORT:-9090}:9090"]

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"  # viewing needs no login
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:-development}
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/outbox.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - ./monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./monitoring/grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${GRAFANA_PORT:-3000}:3000"]

volumes:
  postgres:
  valkey:
  prometheus:
  grafana:
