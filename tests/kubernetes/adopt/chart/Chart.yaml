# A stand-in with the names, labels, ports and volumes of HashiCorp's chart. It runs Debian's Consul.
apiVersion: v2
name: consul
version: 1.9.0
