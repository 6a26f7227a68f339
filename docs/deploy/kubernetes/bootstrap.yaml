# Creates the cluster, once. The commands at the top of concordat.yaml run it.
apiVersion: batch/v1
kind: Job
metadata:
  generateName: concordat-bootstrap- # without a name, 'kubectl apply' cannot create it again
  labels: {app: concordat-bootstrap}
spec:
  backoffLimit: 0 # if it fails, read its log and create it again
  template:
    spec:
      restartPolicy: Never
      securityContext: {runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
      containers:
        - name: bootstrap
          image: concordat:local
          args: ["cluster", "bootstrap", "--deadline", "10m", "--credentials", "/credentials/operator-admin.pem",
                 "--nodes", "concordat-0.concordat:7001,concordat-1.concordat:7001,concordat-2.concordat:7001"]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: credentials, mountPath: /credentials, readOnly: true}]
      volumes:
        - {name: credentials, secret: {secretName: concordat-bootstrap, defaultMode: 0440}}
