{{- /* `helm upgrade --reuse-values` from a release without this key leaves it unset. */}}
{{- if (.Values.cni).enabled }}
{{- $selector := dict "app.kubernetes.io/name" "lictor-cni" "app.kubernetes.io/instance" .Release.Name }}
{{- $labels := merge (dict) $selector (include "lictor.labels" . | fromYaml) }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "lictor.name" . }}-cni
  namespace: {{ default .Release.Namespace .Values.cni.namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml $labels | nindent 8 }}
    spec:
      # The installer must start even if the pod network is broken. It opens no port.
      hostNetwork: true
      automountServiceAccountToken: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      {{- with .Values.cni.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      containers:
        - name: installer
          image: {{ include "lictor.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["/lictor"]
          args: ["redirect", "install-cni"]
          readinessProbe:
            exec:
              command: ["/lictor", "redirect", "check-cni"]
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 5m
              memory: 16Mi
            limits:
              memory: 128Mi
          # Root owns both directories, so the installer needs no capability.
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile:
              type: RuntimeDefault
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: bin
              mountPath: /opt/cni/bin
            - name: conf
              mountPath: /etc/cni/net.d
      volumes:
        - name: bin
          hostPath:
            path: {{ default "/opt/cni/bin" .Values.cni.binDir | quote }}
            type: DirectoryOrCreate
        - name: conf
          hostPath:
            path: {{ default "/etc/cni/net.d" .Values.cni.confDir | quote }}
            type: DirectoryOrCreate
{{- end }}
