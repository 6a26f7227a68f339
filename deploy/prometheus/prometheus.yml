# Scrapes the nodes of deploy/docker/compose.yaml. Replace the addresses with your own,
# but keep the job names and the cluster and node labels: the rules and the dashboard depend on them.
# tls_config names ca.pem and the credentials of a viewer. A target's host must be in its certificate.
# For participants whose certificates name no host, add server_name: participant.concordat.internal.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: concordat-node
    scheme: https
    tls_config: {ca_file: /run/secrets/ca, cert_file: /run/secrets/credentials, key_file: /run/secrets/credentials}
    static_configs:
      - targets: ["n1:7201"]
        labels: {cluster: demo, node: n1}
      - targets: ["n2:7201"]
        labels: {cluster: demo, node: n2}
      - targets: ["n3:7201"]
        labels: {cluster: demo, node: n3}

  # Only for participants in processes of their own. The agents inside a node are part of its metrics.
  - job_name: concordat-participant
    scheme: https
    tls_config: {ca_file: /run/secrets/ca, cert_file: /run/secrets/credentials, key_file: /run/secrets/credentials}
    # Concordat's metrics already have a participant label. The target label adds it to up and to the process
    # metrics.
    honor_labels: true
    static_configs:
      - targets: [] # its --metrics-listen, such as "seats:7401"
        labels: {cluster: demo, participant: seats}
