{{- $port := default 9443 .Values.injector.port | int }}
{{- /* With --reuse-values, the values of an older release lack this section. */}}
{{- $metrics := default (dict) .Values.metrics }}
{{- $metricsPort := ternary (default 8080 $metrics.port | int) 0 (dig "enabled" true $metrics) }}
{{- if eq $port $metricsPort }}{{ fail "metrics.port and injector.port must differ" }}{{ end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "lictor.name" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  strategy:
    type: RollingUpdate
    rollingUpdate:
      {{- if .Values.injector.hostNetwork }}
      # An additional replica may find no node on which its ports are free.
      maxUnavailable: 1
      maxSurge: 0
      {{- else }}
      maxUnavailable: 0
      maxSurge: 1
      {{- end }}
  selector:
    matchLabels: {{- include "lictor.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "lictor.labels" . | nindent 8 }}
    spec:
      serviceAccountName: {{ include "lictor.name" . }}-operator
      {{- if .Values.injector.hostNetwork }}
      hostNetwork: true
      # The operator reads the cluster's domain from the search list, and resolves the servers' names.
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      nodeSelector: {{- include "lictor.nodeSelector" . | nindent 8 }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "lictor.selector" . | nindent 14 }}
      securityContext: {{- include "lictor.podSecurityContext" . | nindent 8 }}
      containers:
        - name: operator
          image: {{ include "lictor.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["/lictor"]
          args: ["operator"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: LICTOR_LISTEN
              value: "0.0.0.0:{{ $port }}"
            {{- with $metricsPort }}
            - name: LICTOR_METRICS_LISTEN
              value: "0.0.0.0:{{ . }}"
            {{- end }}
            {{- with .Values.clusterDomain }}
            - name: LICTOR_CLUSTER_DOMAIN
              value: {{ . | quote }}
            {{- end }}
            {{- with include "lictor.datacenterNamespaces" . }}
            - name: LICTOR_DATACENTER_NAMESPACES
              value: {{ . | quote }}
            {{- end }}
            {{- if (.Values.gateways).enabled }}
            - name: LICTOR_GATEWAYS
              value: "true"
            - name: LICTOR_GATEWAY_NAMESPACES
              value: {{ include "lictor.gatewayNamespaces" . | quote }}
            - name: LICTOR_GATEWAY_EXTERNAL_IPS
              value: {{ .Values.gateways.allowExternalIPs | default false | quote }}
            {{- end }}
            {{- with .Values.namespaceBudgets }}
            - name: LICTOR_NAMESPACE_BUDGETS
              value: {{ toJson . | quote }}
            {{- end }}
            {{- with .Values.relistInterval }}
            - name: LICTOR_RELIST_INTERVAL
              value: {{ . | quote }}
            {{- end }}
            - name: LICTOR_ASSIGNED_UIDS
              value: {{ include "lictor.assignedUIDs" . | quote }}
            - name: LICTOR_DEPLOYMENT
              value: {{ include "lictor.name" . }}-operator
            - name: LICTOR_IMAGE
              value: {{ include "lictor.image" . | quote }}
            - name: LICTOR_CNI
              value: {{ (.Values.cni).enabled | default false | quote }}
            - name: LICTOR_CNI_MULTUS
              value: {{ include "lictor.multus" . | quote }}
            - name: LICTOR_WEBHOOK_SERVICE
              value: {{ include "lictor.name" . }}-injector
            - name: LICTOR_WEBHOOK_CONFIGURATION
              value: {{ include "lictor.clusterName" . }}-injector
            - name: LICTOR_TOKEN_REVIEW_BINDING
              value: {{ include "lictor.clusterName" . }}-tokenreview
          ports:
            - name: webhook
              containerPort: {{ $port }}
              protocol: TCP
            {{- with $metricsPort }}
            - name: metrics
              containerPort: {{ . }}
              protocol: TCP
            {{- end }}
          # The webhook listens only after it has loaded its certificate and listed the datacenters.
          readinessProbe:
            httpGet:
              path: /healthz
              port: webhook
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet:
              path: /healthz
              port: webhook
              scheme: HTTPS
            initialDelaySeconds: 60
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The API server keeps calling a terminating replica until the endpoint removal has propagated.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "lictor.name" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A replica that is not ready serves nothing, and must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "lictor.selector" . | nindent 6 }}
---
# Allows ingress only to the metrics and the webhook. The webhook is open to any source, because a NetworkPolicy cannot
# select the API server.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "lictor.name" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "lictor.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: webhook
          protocol: TCP
    {{- if $metricsPort }}
    - ports:
        - port: metrics
          protocol: TCP
      {{- with $metrics.allowedFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
