{{- if .Values.backup.schedule }}
{{- if not .Values.backup.volume }}{{ fail "backup.volume: required if backup.schedule is set" }}{{ end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "concordat.name" . }}-backup
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  # During a restore, a backup of the unfinished cluster must not replace the one that is being restored.
  suspend: {{ not (empty .Values.maintenance.task) }}
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels: {{ toJson .Values.podLabels }}
        spec:
          {{- include "concordat.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "concordat.container" . | nindent 14 }}
              args:
                - cluster
                - backup
                - {{ printf "/data/%s" .Values.backup.file | quote }}
                - --deadline=10m
                - --credentials={{ include "concordat.credentials.ofJob" (list . "backup-nightly.pem") }}
                - --nodes={{ include "concordat.nodes" . }}
              env:
                - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
              resources: {{ toJson .Values.resources }} # it loads the state to verify it
              volumeMounts:
                - {name: data, mountPath: /data}
                - {name: config, mountPath: /etc/concordat, readOnly: true}
          volumes:
            - name: data
              {{- toYaml .Values.backup.volume | nindent 14 }}
            - name: config
              projected:
                defaultMode: 0440
                sources:
                  - secret: {name: {{ quote .Values.backup.secret }}}
{{- end }}
