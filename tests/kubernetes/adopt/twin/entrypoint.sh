#!/bin/sh
# Runs Debian's Consul 1.8 under a chart that configures a later one. Like the init in HashiCorp's image, it stays process 1.
set -eu

translated=/consul/data/translated
rm -rf "$translated"

# shellcheck disable=SC2016 # The variable is jq's.
to_old_keys='
  .tls as $tls
  | del(.tls, .ports.grpc_tls, .limits.request_limits)
  | if .ui_config then .ui = .ui_config.enabled | del(.ui_config) else . end
  | if $tls then . + $tls.defaults + {verify_incoming_rpc: true, verify_server_hostname: true} else . end'

for argument; do
  shift
  case $argument in
    -config-dir=*)
      directory=${argument#*=}
      mkdir -p "$translated$directory"
      for file in "$directory"/*.json; do
        jq "$to_old_keys" "$file" >"$translated$file"
      done
      set -- "$@" "-config-dir=$translated$directory"
      ;;
    -hcl=*grpc_tls*) ;;
    *) set -- "$@" "$argument" ;;
  esac
done

"$@" &
trap 'kill -TERM $!; wait' TERM
trap 'exit 2' QUIT
wait $!
