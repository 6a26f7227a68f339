{{- /*
A rolling update of pods that are managed as Parallel stops the pod with the highest number, whatever the state of the
others, and continues only when that pod is ready again. That goes wrong in two cases.
*/}}
{{- $name := include "concordat.name" . }}
{{- $pods := include "concordat.pods" . | fromYaml }}

{{- /*
If a node is down, the update stops a second one, and the cluster may lose its majority. The exception is an update that
is stuck at its first pod, as with a wrong image: the correction begins with that same pod.
*/}}
{{- if and $pods.ready $pods.down (not .Values.allowNodeDown) }}
  {{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $updating := ne $set.status.currentRevision $set.status.updateRevision }}
  {{- $onlyHighestIsDown := eq (first $pods.down) (printf "%s-%d" $name (sub $set.spec.replicas 1)) }}
  {{- if not (and $updating $onlyHighestIsDown) }}
    {{- fail (printf "not ready: %s. An upgrade would stop a further node, and no transaction commits without a majority. Wait until all pods are ready, or accept an outage with --set allowNodeDown=true" (join ", " $pods.down)) }}
  {{- end }}
{{- end }}

{{- /*
If all nodes are down, as after a failed install, the update never gets past its first pod, which cannot become ready
alone. So all pods are replaced at once. Helm deletes the StatefulSet to make room for this hook of the same name, deletes
the hook, and then creates the real one again. The volumes stay. With a partition, some pods must keep their old version.
*/}}
{{- if and $pods.down (not $pods.ready) (not .Values.partition) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  serviceName: {{ $name }}
  replicas: 0
  selector:
    matchLabels: {{ include "concordat.selector" . }}
  template:
    metadata:
      labels: {{ merge (include "concordat.selector" . | fromYaml) .Values.podLabels | toJson }}
    spec:
      {{- include "concordat.pod" . | nindent 6 }}
      containers:
        - name: node
          {{- include "concordat.container" . | nindent 10 }}
{{- end }}
