# Records the operator's requests in log/audit.log, for the check that its permissions are minimal.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: Metadata
    users: ["system:serviceaccount:lictor-system:lictor-operator"]
