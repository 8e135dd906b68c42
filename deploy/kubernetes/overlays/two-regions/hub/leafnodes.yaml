# The endpoint for the regions' servers. Make it reachable from the regions only.
apiVersion: v1
kind: Service
metadata:
  name: leafnodes
spec:
  type: LoadBalancer
  selector: {app.kubernetes.io/name: nats}
  ports:
    - {name: leafnodes, port: 7422}
