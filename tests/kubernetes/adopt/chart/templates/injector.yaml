{{- if .Values.connectInject.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: consul-connect-injector
  labels: { {{- include "labels" . }} }
spec:
  replicas: 0
  selector: {matchLabels: {component: connect-injector}}
  template:
    metadata: {labels: {component: connect-injector}}
    spec: {containers: [{name: injector, image: {{ .Values.global.image | quote }}}]}
---
{{ .Values.tests.definition }}
{{- end }}
