{{/* The name of the objects, with which those of the pods begin. */}}
{{- define "concordat.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* The labels that select the nodes' pods. */}}
{{- define "concordat.selector" -}}
{app.kubernetes.io/name: concordat, app.kubernetes.io/instance: {{ .Release.Name | quote }}}
{{- end }}

{{/* What follows a pod's name in its DNS name. */}}
{{- define "concordat.domain" -}}
{{ include "concordat.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The gRPC addresses of all nodes, for --nodes. */}}
{{- define "concordat.nodes" -}}
{{- $nodes := list }}
{{- range until (int .Values.replicas) }}
  {{- $nodes = append $nodes (printf "%s-%d.%s:7001" (include "concordat.name" $) . (include "concordat.domain" $)) }}
{{- end }}
{{- join "," $nodes }}
{{- end }}

{{/* The settings of every pod. With those of the container, the defaults meet the Pod Security Standard "restricted". */}}
{{- define "concordat.pod" -}}
automountServiceAccountToken: false
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}

{{- define "concordat.container" -}}
image: {{ .Values.image | default (print "ghcr.io/concordat-tx/concordat:" .Chart.Version) | quote }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{- define "concordat.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ .Values.storage.size | quote }}}}
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}
