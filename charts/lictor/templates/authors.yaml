{{- /* What the spec in this CEL variable does in other namespaces, each as "FIELD VERB RESOURCE NAMESPACE". */}}
{{- define "lictor.effects" -}}
{{ . }}.?inject.?namespaces.orValue([]).map(name, 'inject.namespaces create pods ' + name) +
{{ . }}.?inject.?bindings.orValue([]).map(it, 'inject.bindings create pods ' + it['namespace']) +
{{ . }}.?config.?adminNamespaces.orValue([]).map(name, 'config.adminNamespaces create pods ' + name) +
{{ . }}.?federation.?secondaries.orValue([]).map(it, 'federation.secondaries create secrets ' + it[?'namespace'].orValue(request.namespace)) +
['sync.toKubernetes.namespace create services ' + {{ . }}.?sync.?toKubernetes[?'namespace'].orValue(request.namespace),
'secretNamespace create secrets ' + {{ . }}.?secretNamespace.orValue(request.namespace)]
{{- end }}
{{- /* Whether the spec in this CEL variable takes every namespace that has the label. */}}
{{- define "lictor.selectsLabel" -}}
({{ . }}.?membership.orValue('') == 'Label' && !{{ . }}.?inject.?namespaceSelector.hasValue())
{{- end }}
{{- $name := printf "%s-authors" (include "lictor.clusterName" .) }}
{{- $trusted := append (default (list) .Values.trustedNamespaces) .Release.Namespace }}
{{- /* CEL's cost limits allow about two authorization checks in an expression, and 28 in a policy. */}}
{{- $checks := 16 }}
# The operator does nothing in another namespace for an author who could not do it there. Only what a write adds is
# checked, so existing resources keep working. The API server enforces this also while the operator is down.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
  annotations:
    # For `kubectl lictor doctor`.
    lictor.dev/trusted-namespaces: {{ join "," $trusted | quote }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [lictor.dev]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [consuldatacenters, consulacltokens]
  matchConditions:
    - name: namespace-is-not-trusted
      expression: {{ printf "!(request.namespace in %s)" (toJson $trusted) | quote }}
    # Such a user could run a pod with the operator's ServiceAccount.
    - name: author-cannot-create-pods-everywhere
      expression: "!authorizer.group('').resource('pods').check('create').allowed()"
  variables:
    - name: spec
      expression: "dyn(object).?spec.orValue(dyn({}))"
    - name: oldSpec
      expression: "oldObject == null ? dyn({}) : dyn(oldObject).?spec.orValue(dyn({}))"
    - name: oldEffects
      expression: |- {{- include "lictor.effects" "variables.oldSpec" | nindent 8 }}
    - name: effects
      expression: |- {{- include "lictor.effects" "variables.spec" | nindent 8 }}
    - name: added
      expression: >-
        variables.effects.filter(it, !it.endsWith(' ' + request.namespace) && !(it in variables.oldEffects)).map(it, it.split(' '))
  validations:
    - expression: >-
        !variables.spec.?inject.?namespaceSelector.hasValue() ||
        variables.spec.?inject.?namespaceSelector == variables.oldSpec.?inject.?namespaceSelector
      message: "spec.inject.namespaceSelector can select any namespace: list them in spec.inject.namespaces, or have this namespace added to the chart value trustedNamespaces"
      reason: Forbidden
    - expression: >-
        !{{ include "lictor.selectsLabel" "variables.spec" }} ||
        {{ include "lictor.selectsLabel" "variables.oldSpec" }}
      message: "spec.membership: Label, the default of lictor.dev/v1, can select any namespace: set it to Listed and list them in spec.inject.namespaces, or have this namespace added to the chart value trustedNamespaces"
      reason: Forbidden
    - expression: >-
        !variables.spec.?sync.?toCatalog.hasValue() || variables.spec.?sync.?toCatalog == variables.oldSpec.?sync.?toCatalog ||
        authorizer.group('').resource('services').check('list').allowed()
      message: "spec.sync.toCatalog needs the right to list services in all namespaces: get it, or have this namespace added to the chart value trustedNamespaces"
      reason: Forbidden
    - expression: >-
        !variables.spec.?meshIssuerRef.hasValue() || variables.spec.?meshIssuerRef == variables.oldSpec.?meshIssuerRef ||
        authorizer.group('cert-manager.io').resource('certificaterequests').namespace(request.namespace).check('create').allowed()
      message: "spec.meshIssuerRef needs the right to create certificaterequests in this namespace: get it, or have this namespace added to the chart value trustedNamespaces"
      reason: Forbidden
    - expression: size(variables.added) <= {{ $checks }}
      message: "one write can add at most {{ $checks }} references to other namespaces: add them in several steps"
      reason: Forbidden
    {{- range until $checks }}
    {{- $effect := printf "variables.added[%d]" . }}
    - expression: >-
        size(variables.added) <= {{ . }} ||
        authorizer.group('').resource({{ $effect }}[2]).namespace({{ $effect }}[3]).check({{ $effect }}[1]).allowed()
      messageExpression: >-
        'spec.%s needs the right to %s %s in the namespace %s: get it, or have this namespace added to the chart value trustedNamespaces'.format({{ $effect }})
      reason: Forbidden
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
