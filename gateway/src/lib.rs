//! The gateway process: Gateway API, ingress and terminating gateways on the built-in proxy.
