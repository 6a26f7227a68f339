{{/* The labels that select the nodes' pods. */}}
{{- define "concordat.selector" -}}
{app.kubernetes.io/name: concordat, app.kubernetes.io/instance: {{ .Release.Name | quote }}}
{{- end }}

{{/* What follows a pod's name in its DNS name. */}}
{{- define "concordat.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The settings of every pod. With those of the container, they meet the Pod Security Standard "restricted". */}}
{{- define "concordat.pod" -}}
automountServiceAccountToken: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "concordat.container" -}}
image: {{ required "set image to the one that you have built from docs/deploy/docker/Dockerfile" .Values.image | quote }}
securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end }}

{{- define "concordat.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ .Values.storage.size | quote }}}}
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}
