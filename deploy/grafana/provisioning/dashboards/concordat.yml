apiVersion: 1
providers:
  - name: concordat
    type: file
    allowUiUpdates: true
    options:
      path: /var/lib/grafana/dashboards
