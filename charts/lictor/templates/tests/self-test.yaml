# It has none of the operator's labels, which would make it an endpoint of the webhook.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "lictor.name" . }}-self-test
  namespace: {{ .Release.Namespace }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "lictor.name" . }}-operator
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ . }}
    {{- end }}
  {{- end }}
  nodeSelector: {{- include "lictor.nodeSelector" . | nindent 4 }}
  {{- with .Values.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext: {{- include "lictor.podSecurityContext" . | nindent 4 }}
  containers:
    - name: self-test
      image: {{ include "lictor.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: ["/lictor"]
      args: ["operator", "self-test"]
      env:
        - {name: POD_NAME, value: self-test}
        - {name: POD_NAMESPACE, value: {{ .Release.Namespace | quote }}}
        - {name: LICTOR_IMAGE, value: {{ include "lictor.image" . | quote }}}
        - {name: LICTOR_CLUSTER_DOMAIN, value: {{ default "" .Values.clusterDomain | quote }}}
        - {name: LICTOR_WEBHOOK_SERVICE, value: {{ include "lictor.name" . }}-injector}
        - {name: LICTOR_WEBHOOK_CONFIGURATION, value: {{ include "lictor.clusterName" . }}-injector}
      {{- with .Values.resources }}
      resources: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
