# The nodes' --databases-file in compose.yaml.
seats:
  postgres: postgres://concordat_agent@postgres:5432/seats
  password-file: /run/secrets/agent.password
payments:
  mysql: concordat_agent@tcp(mysql:3306)/payments
  password-file: /run/secrets/agent.password
