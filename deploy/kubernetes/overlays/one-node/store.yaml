# The store is a folder that the pods of the node share. A write to it is synced before it counts,
# and a deletion frees space at once.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: store
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
