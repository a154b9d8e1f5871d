{{- $configResources := list "meshes" "proxydefaults" "servicedefaults" "serviceintentions" "serviceresolvers" "servicesplitters" "servicerouters" "ingressgateways" "terminatinggateways" "exportedservices" "jwtproviders" "registrations" "peeringacceptors" "peeringdialers" }}
# What the operator needs to sync policy resources.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "lictor.clusterName" . }}-policy
  labels: {{- include "lictor.labels" . | nindent 4 }}
rules:
  # A kind is synced only while its CRD exists, and by default only if that CRD is Lictor's.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [get, list, watch]
  # Adds `ports` to Lictor's CRD of an earlier release, which would drop that restriction.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [serviceintentions.consul.hashicorp.com]
    verbs: [patch]
  # patch removes the finalizers of consul-k8s.
  - apiGroups: [consul.hashicorp.com]
    resources: {{- toYaml $configResources | nindent 6 }}
    verbs: [get, list, watch, patch]
  - apiGroups: [consul.hashicorp.com]
    resources:
      {{- range $configResources }}
      - {{ . }}/status
      {{- end }}
    verbs: [patch]
  - apiGroups: [lictor.dev]
    resources: [consulaclpolicies, consulacltokens, egresspolicies]
    verbs: [get, list, watch]
  - apiGroups: [lictor.dev]
    resources: [consulaclpolicies/status, consulacltokens/status, egresspolicies/status]
    verbs: [patch]
  # The history confirms that a workload's change was stored.
  - apiGroups: [apps]
    resources: [deployments, daemonsets]
    verbs: [list]
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations]
    resourceNames: [{{ include "lictor.clusterName" . }}-injector]
    verbs: [get, list, watch, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "lictor.clusterName" . }}-policy
  labels: {{- include "lictor.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "lictor.clusterName" . }}-policy
subjects:
  - kind: ServiceAccount
    name: {{ include "lictor.name" . }}-operator
    namespace: {{ .Release.Namespace }}
---
# Rejects a bad resource at once. While the operator is down, resources are admitted and get their verdict as a status
# later. It shares its name, Service and certificate with the injector, and the operator sets caBundle.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: {{ include "lictor.clusterName" . }}-injector
  labels: {{- include "lictor.labels" . | nindent 4 }}
  annotations: {{- include "lictor.webhookAnnotations" . | nindent 4 }}
webhooks:
  - name: policy.lictor.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 3
    clientConfig:
      service:
        name: {{ include "lictor.name" . }}-injector
        namespace: {{ .Release.Namespace }}
        path: /validate
        port: 443
    rules:
      - apiGroups: [consul.hashicorp.com]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE]
        resources: {{- toYaml $configResources | nindent 10 }}
      - apiGroups: [lictor.dev]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE]
        resources: [consulaclpolicies, consulacltokens, egresspolicies]
  # Stores who changes a resource, for the history. The operator sets the path, which is secret.
  - name: history.lictor.dev
    admissionReviewVersions: [v1]
    sideEffects: NoneOnDryRun
    failurePolicy: Ignore
    timeoutSeconds: 3
    clientConfig:
      service:
        name: {{ include "lictor.name" . }}-injector
        namespace: {{ .Release.Namespace }}
        port: 443
    rules:
      - apiGroups: [consul.hashicorp.com]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE, DELETE]
        resources: {{- toYaml (without $configResources "registrations") | nindent 10 }}
      - apiGroups: [lictor.dev]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [consulaclpolicies, consulacltokens, egresspolicies]
      - apiGroups: [lictor.dev]
        apiVersions: [v1alpha1]
        operations: [UPDATE]
        resources: [consuldatacenters]
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [namespaces]
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [deployments, statefulsets, daemonsets]
      {{- if (.Values.gateways).enabled }}
      - apiGroups: [gateway.networking.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE, DELETE]
        resources: [gatewayclasses, gateways, listenersets, httproutes, grpcroutes, tlsroutes, tcproutes, referencegrants, backendtlspolicies]
      - apiGroups: [lictor.dev]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [gatewaytrafficpolicies, gatewayparameters]
      - apiGroups: [consul.hashicorp.com]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [gatewayclassconfigs, gatewaypolicies, meshservices, routeauthfilters]
      {{- end }}
    matchConditions:
      - name: is-not-the-operator
        expression: request.userInfo.username != 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "lictor.name" . }}-operator'
      # Other workloads must not wait for the operator.
      - name: is-no-workload-or-has-our-keys
        expression: >-
          request.resource.group != 'apps' ||
          [object, oldObject].exists(version, version != null && has(version.spec.template.metadata) &&
          ['labels', 'annotations'].exists(field, field in version.spec.template.metadata &&
          version.spec.template.metadata[field].exists(key, key.startsWith('lictor.dev/') || key.startsWith('consul.hashicorp.com/'))))
  # These two only warn, so a datacenter can be installed together with the operator.
  {{- range $kind := list "datacenter" "service" }}
  - name: {{ $kind }}.lictor.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 3
    clientConfig:
      service:
        name: {{ include "lictor.name" $ }}-injector
        namespace: {{ $.Release.Namespace }}
        path: /validate/{{ $kind }}
        port: 443
    {{- if eq $kind "datacenter" }}
    rules:
      - apiGroups: [lictor.dev]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE]
        resources: [consuldatacenters]
    matchConditions:
      - name: has-no-profile-or-another
        expression: >-
          !has(object.spec) || !has(object.spec.profile) || object.spec.profile == 'Lictor' ||
          oldObject != null && has(oldObject.spec.profile) && oldObject.spec.profile != object.spec.profile
    {{- else }}
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [services]
    namespaceSelector:
      matchExpressions:
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values: {{- concat (list "kube-system" $.Release.Namespace) $.Values.injector.excludedNamespaces | uniq | toYaml | nindent 12 }}
    matchConditions:
      - name: has-plain-callers
        expression: >-
          has(object.spec.selector) &&
          (object.spec.type in ['NodePort', 'LoadBalancer'] || has(object.spec.externalIPs) ||
          has(object.metadata.annotations) && 'prometheus.io/scrape' in object.metadata.annotations)
    {{- end }}
  {{- end }}
