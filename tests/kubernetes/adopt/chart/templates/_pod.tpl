{{- define "labels" -}}
app: consul, chart: consul-helm, release: {{ .Release.Name }}
{{- end }}

{{- define "config" -}}
{{- $config := dict "data_dir" "/consul/data" "datacenter" "dc1" "client_addr" "0.0.0.0" "leave_on_terminate" true }}
{{- $_ := set $config "retry_join" (list "consul-server") }}
{{- $_ := set $config "retry_interval" "2s" }}
{{- $_ := set $config "disable_update_check" true }}
{{- if .Values.global.acls.manageSystemACLs }}
{{- $tokens := dict "master" .Values.tests.token "agent" .Values.tests.token }}
{{- $_ := set $config "acl" (dict "enabled" true "default_policy" "deny" "tokens" $tokens) }}
{{- end }}
{{- $config | toJson | quote }}
{{- end }}

{{- define "container" -}}
name: consul
image: {{ .Values.global.image }}
env:
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
volumeMounts:
  - {name: data, mountPath: /consul/data}
  - {name: config, mountPath: /consul/config}
  - {name: extra-config, mountPath: /consul/extra-config}
readinessProbe: {exec: {command: [/bin/sh, -c, "cat /consul/data/serf/local.snapshot"]}, periodSeconds: 2}
{{- end }}
