version: 2

updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    commit-message:
      prefix: deps
    groups:
      # These crates share types, so they compile only in matching versions.
      kubernetes:
        patterns: [kube, "kube-*", k8s-openapi]
      compatible:
        update-types: [minor, patch]
    ignore:
      # An update needs the full simulation and the upgrade tests: see RELEASING.md.
      - dependency-name: "openraft*"

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule:
      interval: monthly
    commit-message:
      prefix: ci
    groups:
      actions:
        patterns: ["*"]

  # ui/dist is committed: run `npm run build` on the pull request's branch.
  - package-ecosystem: npm
    directory: /ui
    schedule:
      interval: monthly
    commit-message:
      prefix: ui
    groups:
      ui:
        patterns: ["*"]

# The Go, Python and npm manifests under tests/ are absent on purpose. They pin the versions of Consul, Serf, Envoy,
# Kubernetes and the clients that Lictor is tested against, and none of them is shipped. The linters in xtask/lint are
# updated manually, together with the findings of the new version.
