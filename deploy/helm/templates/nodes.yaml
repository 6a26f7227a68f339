{{- $domain := include "concordat.domain" . }}
{{- $peers := list }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" (include "concordat.name" $) . }}
  {{- $peers = append $peers (printf "%s=%s.%s:7101" $pod $pod $domain) }}
{{- end }}
{{- range $name, $database := .Values.databases }}
  {{- if regexMatch `(?i)^(\w+://)?[^:/]*:([^/]|/[^/]).*@|password\s*=` (or $database.postgres $database.mysql) }}
    {{- fail (printf "the DSN of %s has a password, which would be stored in a ConfigMap: use password-file or password-env" $name) }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "concordat.name" . }}
data:
  databases.yaml: |
    {{- toYaml .Values.databases | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "concordat.name" . }}
  labels: {{ include "concordat.selector" . }}
spec:
  clusterIP: None
  # The nodes find each other by these names before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{ include "concordat.selector" . }}
  ports:
    - {name: grpc, port: 7001}
    - {name: raft, port: 7101}
    - {name: https, port: 7201}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "concordat.name" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "concordat.selector" . }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "concordat.name" . }}
  annotations: {{ toJson .Values.statefulSetAnnotations }}
spec:
  serviceName: {{ include "concordat.name" . }}
  replicas: {{ if .Values.maintenance.task }}0{{ else }}{{ .Values.replicas }}{{ end }}
  minReadySeconds: 10 # lets clients reconnect to a node before a rolling update stops the next
  podManagementPolicy: Parallel # no node is ready until a majority is running
  updateStrategy:
    rollingUpdate:
      partition: {{ .Values.partition }}
  selector:
    matchLabels: {{ include "concordat.selector" . }}
  template:
    metadata:
      labels: {{ merge (include "concordat.selector" . | fromYaml) .Values.podLabels | toJson }}
      annotations:
        checksum/databases: {{ toYaml .Values.databases | sha256sum | quote }} # a new list restarts the pods
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "concordat.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
      {{- if .Values.spreadOver }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.spreadOver }}
              labelSelector:
                matchLabels: {{ include "concordat.selector" . }}
      {{- end }}
      containers:
        - name: node
          {{- include "concordat.container" . | nindent 10 }}
          args:
            - server
            - --id=$(POD_NAME)
            - --data-dir=/data/node
            - --peers={{ join "," $peers }}
            - --listen=0.0.0.0:7001
            - --raft-listen=0.0.0.0:7101
            - --http-listen=0.0.0.0:7201
            - --advertise=$(POD_NAME).{{ $domain }}:7001
            - --http-advertise=$(POD_NAME).{{ $domain }}:7201
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: CONCORDAT_CREDENTIALS, value: {{ include "concordat.credentials.path" . }}}
            - {name: CONCORDAT_DATABASES_FILE, value: /etc/concordat/databases.yaml}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7001}
            - {name: raft, containerPort: 7101}
            - {name: https, containerPort: 7201}
          # Neither probe depends on a database: restarting a node would not bring one back.
          readinessProbe: {httpGet: {path: /readyz, port: 7201, scheme: HTTPS}, periodSeconds: 5, timeoutSeconds: 3}
          livenessProbe: {httpGet: {path: /healthz, port: 7201, scheme: HTTPS}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/concordat, readOnly: true}
            {{- include "concordat.credentials.mounts" (list . "$(POD_NAME)") | nindent 12 }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              {{- with .Values.secret }}
              - secret: {name: {{ quote . }}}
              {{- end }}
              - configMap: {name: {{ include "concordat.name" . | quote }}}
        {{- include "concordat.credentials.volume" (list . "${POD_NAME}") | nindent 8 }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        {{- include "concordat.claim" . | nindent 8 }}
