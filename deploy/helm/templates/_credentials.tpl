{{/*
A node's credentials. All pods of a StatefulSet have the same volumes, so a volume made of Secrets has the keys of all
nodes. A container mounts only its own files from it, and cannot pose as another node.

The templates for nodes take a list: the chart's context, and the node's name or an expression for it.
*/}}

{{/* The value of a node's --credentials. */}}
{{- define "concordat.credentials.path" -}}
/run/secrets/concordat{{ if eq .Values.credentials.source "secret" }}/node.pem{{ end }}
{{- end }}

{{- define "concordat.credentials.mounts" -}}
{{- $source := (first .).Values.credentials.source }}
{{- $node := last . }}
{{- if eq $source "secret" -}}
- {name: credentials, mountPath: /run/secrets/concordat/node.pem, subPathExpr: "node-{{ $node }}.pem", readOnly: true}
{{- else if eq $source "tlsSecrets" }}
{{- range list "tls.crt" "tls.key" "ca.crt" }}
- {name: credentials, mountPath: /run/secrets/concordat/{{ . }}, subPathExpr: "{{ $node }}/{{ . }}", readOnly: true}
{{- end }}
{{- else -}}
- {name: credentials, mountPath: /run/secrets/concordat, readOnly: true}
{{- end }}
{{- end }}

{{- define "concordat.credentials.volume" -}}
{{- $ := first . }}
{{- $credentials := $.Values.credentials -}}
- name: credentials
{{- if eq $credentials.source "volume" }}
  {{- if not $credentials.volume }}{{ fail "credentials.volume: required if credentials.source is volume" }}{{ end }}
  {{- toYaml $credentials.volume | replace "${POD_NAME}" (last .) | nindent 2 }}
{{- else }}
  projected:
    defaultMode: 0440
    sources:
    {{- if eq $credentials.source "secret" }}
      {{- if eq $credentials.secret $.Values.secret }}
        {{- fail "secret and credentials.secret must differ: every pod sees all of secret, so it must not have the nodes' keys" }}
      {{- end }}
      - secret: {name: {{ quote $credentials.secret }}}
    {{- else }}
      {{- range until (int $.Values.replicas) }}
      {{- $pod := printf "%s-%d" (include "concordat.name" $) . }}
      - secret:
          name: {{ $pod }}-tls
          items:
            {{- range list "tls.crt" "tls.key" "ca.crt" }}
            - {key: {{ . }}, path: {{ $pod }}/{{ . }}}
            {{- end }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}

{{/*
The value of --credentials for a job whose Secret is mounted at /etc/concordat. It takes the context, and the file that
Concordat's own CA would have issued.
*/}}
{{- define "concordat.credentials.ofJob" -}}
/etc/concordat{{ if eq (first .).Values.credentials.source "secret" }}/{{ last . }}{{ end }}
{{- end }}
