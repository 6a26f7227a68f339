{{/*
What an upgrade finds in Kubernetes. 'lookup' finds nothing under 'helm template', so each result has a safe default.
*/}}

{{/*
The nodes that run now and that this revision keeps, as YAML: the names of the pods that are "ready", and of those that
are "down". A node that is being scaled away is in neither list, because its removal has stopped it.
*/}}
{{- define "concordat.pods" -}}
{{- $name := include "concordat.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- $kept := ternary .Values.replicas 0 (empty .Values.maintenance.task) }}
{{- $pods := dict "ready" list "down" list }}
{{- range until (int (min $running $kept)) }}
  {{- $podName := printf "%s-%d" $name . }}
  {{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
  {{- $terminating := dig "metadata" "deletionTimestamp" "" $pod }}
  {{- $state := ternary "ready" "down" (and (has "Ready" (include "concordat.conditions" $pod | splitList " ")) (not $terminating)) }}
  {{- $_ := set $pods $state (append (get $pods $state) $podName) }}
{{- end }}
{{- toYaml $pods }}
{{- end }}

{{/* The types of an object's true conditions, separated by spaces. */}}
{{- define "concordat.conditions" -}}
{{- range dig "status" "conditions" list . }}{{ if eq .status "True" }}{{ .type }} {{ end }}{{ end }}
{{- end }}

{{/*
The name of the Secret with which this revision creates the cluster, or "" if it does not.

Empty nodes look the same after a failed install as after the loss of all volumes, when an operator must restore the old
cluster. So an upgrade never begins a bootstrap. It only takes over from a Job that is still trying, and that would create
the cluster anyway if it could reach the nodes. That Job ends as soon as it has created a cluster, or has found one.
*/}}
{{- define "concordat.bootstrapSecret" -}}
{{- if .Values.maintenance.task }}
{{- else if .Release.IsInstall }}
  {{- .Values.bootstrapSecret }}
{{- else }}
  {{- $permit := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-bootstrap" (include "concordat.name" .)) }}
  {{- with dig "data" "job" "" $permit }}
    {{- $job := lookup "batch/v1" "Job" $.Release.Namespace . }}
    {{- $ended := regexMatch "Complete|SuccessCriteriaMet|Failed|FailureTarget" (include "concordat.conditions" $job) }}
    {{- if and $job (not $ended) (not (include "concordat.pods" $ | fromYaml).ready) }}
      {{- $.Values.bootstrapSecret | default $permit.data.secret }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
