{{- with .Values.serviceMonitor }}
{{- if .enabled }}
{{- $ownCA := eq $.Values.credentials.source "secret" }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "concordat.name" $ }}
  labels: {{ toJson .labels }}
spec:
  selector:
    matchLabels: {{ include "concordat.selector" $ }}
  endpoints:
    - port: https
      scheme: https
      interval: {{ .interval }}
      tlsConfig:
        serverName: node.concordat.internal # Prometheus dials a pod's address, which is in no certificate
        ca: {secret: {name: {{ quote .secret }}, key: {{ ternary "ca.pem" "ca.crt" $ownCA }}}}
        cert: {secret: {name: {{ quote .secret }}, key: {{ ternary "viewer-prometheus.pem" "tls.crt" $ownCA }}}}
        keySecret: {name: {{ quote .secret }}, key: {{ ternary "viewer-prometheus.pem" "tls.key" $ownCA }}}
      # The rules and the dashboard depend on these labels.
      relabelings:
        - {targetLabel: job, replacement: concordat-node}
        - {targetLabel: cluster, replacement: {{ printf "%s/%s" $.Release.Namespace (include "concordat.name" $) | quote }}}
        - {targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
