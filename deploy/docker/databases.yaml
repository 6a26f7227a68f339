# The nodes' --databases-file in compose.yaml. These connections stay on one machine, so they do without TLS.
seats:
  postgres: postgres://concordat_agent@postgres:5432/seats?sslmode=disable
  password-file: /run/secrets/agent.password
payments:
  mysql: concordat_agent@tcp(mysql:3306)/payments?tls=false
  password-file: /run/secrets/agent.password
