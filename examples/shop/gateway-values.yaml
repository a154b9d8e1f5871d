gateways:
  enabled: true
  class:
    parameters:
      service:
        # kind has no load balancers. In a cloud, keep the default, LoadBalancer.
        type: ClusterIP
