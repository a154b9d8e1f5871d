{{- /* `helm upgrade --reuse-values` from a release without this key leaves it unset. */}}
{{- if (.Values.cni).enabled }}
{{- $selector := dict "app.kubernetes.io/name" "lictor-cni" "app.kubernetes.io/instance" .Release.Name }}
{{- $labels := merge (dict) $selector (include "lictor.labels" . | fromYaml) }}
{{- $name := printf "%s-cni" (include "lictor.name" .) }}
{{- $namespace := default .Release.Namespace .Values.cni.namespace }}
{{- $platform := include "lictor.platform" . }}
{{- $isMultus := eq (include "lictor.multus" .) "true" }}
{{- $binDirs := dict "gke" "/home/kubernetes/bin" "k3s" "/var/lib/rancher/k3s/data/cni" "openshift" "/var/lib/cni/bin" }}
{{- $confDirs := dict "k3s" "/var/lib/rancher/k3s/agent/etc/cni/net.d" }}
{{- $seLinux := default (ternary (dict "type" "spc_t") (dict) (eq $platform "openshift")) .Values.cni.seLinuxOptions }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
rules:
  # An installer that stops leaves the plugin in place, unless its DaemonSet is deleted.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
  {{- if eq $platform "openshift" }}
  # No narrower built-in constraint allows hostPath volumes together with hostNetwork and a capability.
  - apiGroups: [security.openshift.io]
    resources: [securitycontextconstraints]
    resourceNames: [privileged]
    verbs: [use]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ $namespace }}
{{- if and (eq $platform "gke") (ne $namespace "kube-system") (hasPrefix "system-" (default "" .Values.cni.priorityClassName)) }}
---
# GKE admits pods of the system PriorityClasses only in a namespace that has a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  hard:
    pods: "100k"
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [{{ .Values.cni.priorityClassName }}]
{{- end }}
{{- if $isMultus }}
---
# The injector refers to this name. With namespace isolation, as on OpenShift, all pods may use the networks of `default`.
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: lictor-cni
  namespace: default
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  config: '{"cniVersion": "0.3.1", "name": "lictor-cni", "type": "lictor-cni"}'
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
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
      serviceAccountName: {{ $name }}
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
          env:
            - {name: POD_NAMESPACE, value: {{ $namespace | quote }}}
            - {name: LICTOR_CNI_DAEMON_SET, value: {{ $name | quote }}}
            - {name: LICTOR_CNI_MULTUS, value: {{ $isMultus | quote }}}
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
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile:
              type: RuntimeDefault
            capabilities:
              drop: [ALL]
              # On some nodes, root does not own the directories.
              add: [DAC_OVERRIDE]
            {{- with $seLinux }}
            seLinuxOptions: {{- toYaml . | nindent 14 }}
            {{- end }}
          volumeMounts:
            - name: bin
              mountPath: /opt/cni/bin
            {{- if not $isMultus }}
            - name: conf
              mountPath: /etc/cni/net.d
            {{- end }}
      volumes:
        - name: bin
          hostPath:
            path: {{ coalesce .Values.cni.binDir (get $binDirs $platform) "/opt/cni/bin" | quote }}
            type: DirectoryOrCreate
        {{- if not $isMultus }}
        - name: conf
          hostPath:
            path: {{ coalesce .Values.cni.confDir (get $confDirs $platform) "/etc/cni/net.d" | quote }}
            type: DirectoryOrCreate
        {{- end }}
{{- end }}
