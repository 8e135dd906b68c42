# The endpoint for the regions' servers. They need the password of the Secret `leafnodes`. The link
# has no TLS, so the balancer is an internal one and admits only private addresses.
apiVersion: v1
kind: Service
metadata:
  name: leafnodes
  annotations:
    networking.gke.io/load-balancer-type: Internal
    networking.gke.io/internal-load-balancer-allow-global-access: "true" # from other regions
    service.beta.kubernetes.io/aws-load-balancer-internal: "true"
    service.beta.kubernetes.io/aws-load-balancer-scheme: internal
    service.beta.kubernetes.io/azure-load-balancer-internal: "true"
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16]
  selector: {app.kubernetes.io/name: nats}
  ports:
    - {name: leafnodes, port: 7422}
