{{- with include "lictor.datacenterName" . }}
{{- /* Helm never upgrades a CRD, so this uses the version that every release serves. */}}
apiVersion: lictor.dev/v1alpha1
kind: ConsulDatacenter
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "lictor.labels" $ | nindent 4 }}
  annotations:
    # Neither an uninstall nor values that lose this name may stop the servers.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec: {{- include "lictor.datacenterSpec" $ | nindent 2 }}
{{- end }}
