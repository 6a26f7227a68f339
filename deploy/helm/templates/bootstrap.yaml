{{- /*
Creates the cluster: in the first install, or in an upgrade that repairs it. See "concordat.bootstrapSecret".

The Job is no post-install hook: with --wait, Helm runs hooks after the pods are ready, which they are only after the
bootstrap. As an ordinary resource, however, the Job is created again by 'helm rollback', perhaps after all volumes were
lost. Therefore it starts only while a ConfigMap, its permit, has a key with its name. The permit is a hook, which a
rollback does not bring back.
*/}}
{{- $permit := printf "%s-bootstrap" (include "concordat.name" .) }}
{{- $secret := include "concordat.bootstrapSecret" . }}
{{- if $secret }}
{{- /* A Job cannot be changed, so that of a repair has a new name. */}}
{{- $job := ternary $permit (printf "%s-%d" $permit .Release.Revision) .Release.IsInstall }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $permit }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
data:
  job: {{ quote $job }}
  secret: {{ quote $secret }}
  {{ $job }}: {{ include "concordat.nodes" . | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  labels: {{ include "concordat.selector" . }}
spec:
  # Only a Job that is still trying can be repaired, so it outlasts nodes that do not answer and an image that does not
  # run. Status 1 is a refusal, as by a cluster that exists. After that, it must never try again.
  backoffLimit: 100
  podFailurePolicy:
    rules:
      - {action: FailJob, onExitCodes: {operator: In, values: [1]}}
  template:
    metadata:
      labels: {{ toJson .Values.podLabels }}
    spec:
      {{- include "concordat.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: bootstrap
          {{- include "concordat.container" . | nindent 10 }}
          args:
            - cluster
            - bootstrap
            - --deadline=1h
            - --credentials={{ include "concordat.credentials.ofJob" (list . "operator-admin.pem") }}
          env:
            - {name: CONCORDAT_NODES, valueFrom: {configMapKeyRef: {name: {{ $permit }}, key: {{ $job }}}}}
          volumeMounts:
            - {name: config, mountPath: /etc/concordat, readOnly: true}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ quote $secret }}}
{{- else if lookup "v1" "ConfigMap" .Release.Namespace $permit }}
{{- /* Deletes the permit. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $permit }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
