{{- /* Runs one command on the volume of a stopped node. See docs/operate/kubernetes.md. */}}
{{- $task := .Values.maintenance.task }}
{{- $node := printf "%s-%d" (include "concordat.name" .) (int .Values.maintenance.node) }}
{{- if eq $task "restore" }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $node }}
  labels: {{ include "concordat.selector" . }}
  annotations: {helm.sh/resource-policy: keep} # the node uses it after the maintenance
spec:
  {{- include "concordat.claim" . | nindent 2 }}
{{- end }}
{{- if has $task (list "restore" "inspect" "recover") }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $node }}-{{ $task }}
  labels: {{ toJson .Values.podLabels }}
spec:
  {{- include "concordat.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: {{ $task }}
      {{- include "concordat.container" . | nindent 6 }}
      {{- if eq $task "restore" }}
      args: [cluster, restore, "-", "--id={{ $node }}", --data-dir=/data/node, "--credentials={{ include "concordat.credentials.path" . }}"]
      stdin: true
      stdinOnce: true
      {{- else }}
      args: [cluster, recover, --data-dir=/data/node, "--credentials={{ include "concordat.credentials.path" . }}", "--dry-run={{ eq $task "inspect" }}"]
      {{- end }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- include "concordat.credentials.mounts" (list . $node) | nindent 8 }}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: "data-{{ $node }}"}
    {{- include "concordat.credentials.volume" (list . $node) | nindent 4 }}
{{- end }}
