{{- with (default (dict) .Values.datacenter).name }}
apiVersion: lictor.dev/v1alpha1
kind: ConsulDatacenter
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "lictor.labels" $ | nindent 4 }}
  annotations:
    # An uninstall must not stop the servers.
    helm.sh/resource-policy: keep
spec: {{- default (dict) $.Values.datacenter.spec | toYaml | nindent 2 }}
{{- end }}
