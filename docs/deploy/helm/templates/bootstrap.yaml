{{- /*
Creates the cluster, in the first install only. If it ran again after all volumes were lost, it would create a new
cluster where an operator must restore the old one.

It is no post-install hook: with --wait, Helm runs hooks after the pods are ready, which they are only after the bootstrap.
*/}}
{{- if and .Release.IsInstall .Values.bootstrapSecret (not .Values.maintenance.task) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "concordat.name" . }}-bootstrap
spec:
  backoffLimit: 0 # the command itself waits for the nodes
  activeDeadlineSeconds: 900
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
            - --deadline=10m
            - --credentials={{ include "concordat.credentials.ofJob" (list . "operator-admin.pem") }}
            - --nodes={{ include "concordat.nodes" . }}
          volumeMounts:
            - {name: config, mountPath: /etc/concordat, readOnly: true}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ quote .Values.bootstrapSecret }}}
{{- end }}
