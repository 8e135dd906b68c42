# Gives pod N of the Job the name learners-N.learners, at which the hosts of a learner meet.
apiVersion: v1
kind: Service
metadata:
  name: learners
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: learners}
