#!/bin/sh
# Stands in for consul-k8s in the chart's init containers, jobs and controllers. The test does the work of the last two.
set -eu

case "$*" in
  acl-init*-init-type=client*)
    echo '{"acl": {"enabled": true, "default_policy": "deny", "tokens": {"agent": "00000000-0000-4000-8000-00000000000b"}}}' \
      >/consul/aclconfig/acl-config.json
    ;;
  acl-init* | fetch-server-region* | server-acl-init*) ;;
  *)
    trap exit TERM
    sleep 86400 &
    wait
    ;;
esac
