# Three nodes, PostgreSQL, MySQL, Prometheus and Grafana on one machine, for evaluation. In this directory, run:
#
#   concordat init --dir credentials --nodes n1=n1,n2=n2,n3=n3
#   concordat cert issue viewer prometheus --credentials credentials
#   openssl rand -hex 16 >credentials/agent.password
#   chmod a+r credentials/node-*.pem credentials/viewer-*.pem credentials/operator-*.pem credentials/ca.pem credentials/agent.password
#   (umask 077; printf 'ADMIN_PASSWORD=%s\nAPP_PASSWORD=%s\n' $(openssl rand -hex 16) $(openssl rand -hex 16) >.env)
#   docker compose up --build --detach
#   docker compose run --rm setup-seats
#   docker compose run --rm setup-payments
#   docker compose run --rm bootstrap
#
# The last command creates the cluster, so run it only the first time. The nodes are unhealthy until then.
# An application logs in to both databases as app, with the APP_PASSWORD in .env.
# The containers run as other users and need the chmod; the directory stays private. Ports are published on
# 127.0.0.1 only.
name: concordat

x-node: &node
  image: concordat:local
  restart: always
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15s
  ulimits: {nofile: 65536}
  environment:
    CONCORDAT_CREDENTIALS: /run/secrets/credentials
    CONCORDAT_DATABASES_FILE: /etc/concordat/databases.yaml
  healthcheck:
    test: ["CMD", "/usr/bin/concordat", "cluster", "status", "--nodes", "127.0.0.1:7001"]
    interval: 5s
    timeout: 5s
    retries: 6

x-once: &once
  profiles: [once] # keeps it out of 'docker compose up'
  image: concordat:local
  restart: "no"
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  n1:
    <<: *node
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile}
    command: ["server", "--id", "n1", "--data-dir", "/data/n1", "--peers", "n1=n1:7101,n2=n2:7101,n3=n3:7101",
              "--listen", "0.0.0.0:7001", "--raft-listen", "0.0.0.0:7101", "--http-listen", "0.0.0.0:7201",
              "--advertise", "n1:7001", "--http-advertise", "n1:7201"]
    ports: ["127.0.0.1:7001:7001", "127.0.0.1:7201:7201"]
    volumes: ["n1:/data", "./databases.yaml:/etc/concordat/databases.yaml:ro"]
    secrets: [{source: n1, target: credentials}, {source: agent, target: agent.password}]
  n2:
    <<: *node
    depends_on: {n1: {condition: service_started}} # builds the image
    command: ["server", "--id", "n2", "--data-dir", "/data/n2", "--peers", "n1=n1:7101,n2=n2:7101,n3=n3:7101",
              "--listen", "0.0.0.0:7001", "--raft-listen", "0.0.0.0:7101", "--http-listen", "0.0.0.0:7201",
              "--advertise", "n2:7001", "--http-advertise", "n2:7201"]
    ports: ["127.0.0.1:7002:7001", "127.0.0.1:7202:7201"]
    volumes: ["n2:/data", "./databases.yaml:/etc/concordat/databases.yaml:ro"]
    secrets: [{source: n2, target: credentials}, {source: agent, target: agent.password}]
  n3:
    <<: *node
    depends_on: {n1: {condition: service_started}}
    command: ["server", "--id", "n3", "--data-dir", "/data/n3", "--peers", "n1=n1:7101,n2=n2:7101,n3=n3:7101",
              "--listen", "0.0.0.0:7001", "--raft-listen", "0.0.0.0:7101", "--http-listen", "0.0.0.0:7201",
              "--advertise", "n3:7001", "--http-advertise", "n3:7201"]
    ports: ["127.0.0.1:7003:7001", "127.0.0.1:7203:7201"]
    volumes: ["n3:/data", "./databases.yaml:/etc/concordat/databases.yaml:ro"]
    secrets: [{source: n3, target: credentials}, {source: agent, target: agent.password}]

  bootstrap:
    <<: *once
    command: ["cluster", "bootstrap", "--credentials", "/run/secrets/credentials", "--nodes", "n1:7001,n2:7001,n3:7001"]
    secrets: [{source: admin, target: credentials}]

  postgres:
    image: postgres:17.6
    restart: always
    command: ["postgres", "-c", "max_prepared_transactions=2000"]
    environment:
      POSTGRES_PASSWORD: ${ADMIN_PASSWORD:?}
    configs: [{source: seats, target: /docker-entrypoint-initdb.d/seats.sql}]
    healthcheck: {test: ["CMD", "pg_isready", "--host", "127.0.0.1"], interval: 2s, timeout: 5s, retries: 60}
    ports: ["127.0.0.1:7432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
  setup-seats:
    <<: *once
    depends_on: {postgres: {condition: service_healthy}}
    command: ["database", "setup", "--app-user", "app", "--agent-password-file", "/run/secrets/agent.password"]
    environment:
      CONCORDAT_ADMIN_DSN: postgres://postgres:${ADMIN_PASSWORD:?}@postgres:5432/seats?sslmode=disable
    secrets: [{source: agent, target: agent.password}]

  mysql:
    image: mysql:8.4
    restart: always
    hostname: mysql # by default, a recreated container would have another name
    environment:
      MYSQL_ROOT_PASSWORD: ${ADMIN_PASSWORD:?}
      MYSQL_DATABASE: payments
      MYSQL_USER: app
      MYSQL_PASSWORD: ${APP_PASSWORD:?}
    # The server accepts TCP connections only after the image has created the database and its users.
    healthcheck: {test: ["CMD", "mysqladmin", "ping", "--host", "127.0.0.1"], interval: 2s, timeout: 5s, retries: 60}
    ports: ["127.0.0.1:7306:3306"]
    volumes: ["mysql:/var/lib/mysql"]
  setup-payments:
    <<: *once
    depends_on: {mysql: {condition: service_healthy}}
    command: ["database", "setup", "--app-user", "app", "--agent-password-file", "/run/secrets/agent.password"]
    environment:
      CONCORDAT_ADMIN_DSN: root:${ADMIN_PASSWORD:?}@tcp(mysql:3306)/payments?tls=false
    secrets: [{source: agent, target: agent.password}]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: always
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ../prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/rules.yml:/etc/prometheus/rules.yml:ro
      - prometheus:/prometheus
    secrets: [{source: prometheus, target: credentials}, {source: ca, target: ca}]

  grafana:
    image: grafana/grafana:12.1.1
    restart: always
    depends_on: {prometheus: {condition: service_started}}
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/concordat.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ../grafana/provisioning:/etc/grafana/provisioning:ro
      - ../grafana/concordat.json:/var/lib/grafana/dashboards/concordat.json:ro
      - grafana:/var/lib/grafana

volumes:
  n1:
  n2:
  n3:
  postgres:
  mysql:
  prometheus:
  grafana:

configs:
  seats: # the application's role and database
    content: |
      CREATE ROLE app LOGIN PASSWORD '${APP_PASSWORD:?}';
      CREATE DATABASE seats OWNER app;

secrets:
  n1: {file: credentials/node-n1.pem}
  n2: {file: credentials/node-n2.pem}
  n3: {file: credentials/node-n3.pem}
  admin: {file: credentials/operator-admin.pem}
  agent: {file: credentials/agent.password}
  prometheus: {file: credentials/viewer-prometheus.pem}
  ca: {file: credentials/ca.pem}
