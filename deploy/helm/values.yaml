# See docs/operate/kubernetes.md.

# The default is ghcr.io/concordat-tx/concordat, with the chart's version as its tag.
image: ""
imagePullPolicy: "" # the default of Kubernetes
imagePullSecrets: []

# The name of the objects, with which those of the pods begin. The default is the name of the release.
fullnameOverride: ""

# The number of nodes. Read "Scaling" before you change it in a running cluster.
replicas: 3

# Where the nodes' certificates and keys come from. A node's container sees only its own.
credentials:
  # secret:     the Secret below has node-POD.pem for each pod, from Concordat's own CA.
  # tlsSecrets: each pod has a Secret POD-tls with tls.crt, tls.key and ca.crt, as cert-manager writes it.
  # volume:     the volume below gives each pod those three files, as the CSI driver of cert-manager does.
  # With the first two, a renewed certificate needs a restart of the pod.
  # With the last two, the Secrets of the bootstrap, the backup and Prometheus have those three files too.
  source: secret
  secret: concordat-nodes
  volume: {}

# An existing Secret with the files that `databases` names, or "" if there are none. Every node sees all of it.
secret: concordat

# The databases whose agents the nodes run, as in a --databases-file. The list is stored in a ConfigMap, so keep
# passwords out of the DSNs: password-file names a key of `secret`. A change restarts the nodes one at a time.
databases: {}
#  seats:
#    postgres: postgres://concordat_agent@postgres:5432/seats?sslmode=verify-full
#    password-file: seats.password
#  payments:
#    mysql: concordat_agent@tcp(mysql:3306)/payments?tls=true
#    password-file: payments.password

# An existing Secret with operator-admin.pem. If it is set, 'helm install' creates the cluster. An upgrade only finishes
# an install that is still trying to. With Argo CD or Flux, remove the value once the cluster exists: they may install again.
bootstrapSecret: ""

# Further variables of the nodes: settings such as CONCORDAT_RETENTION, or those that password-env names.
env: []

storage:
  size: 10Gi
  className: "" # the default class

resources:
  requests: {cpu: 500m, memory: 512Mi}

# No two nodes share a value of this label, so that one failure cannot take the majority. Use
# topology.kubernetes.io/zone for zones, or "" for a trial on a single machine.
spreadOver: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
podAnnotations: {}
statefulSetAnnotations: {}

# Further volumes of the nodes, such as one with the CA of a database.
extraVolumes: []
extraVolumeMounts: []

# These also apply to the pods of the bootstrap, the backup and the maintenance.
podLabels: {}
priorityClassName: ""
serviceAccountName: "" # an existing one. Concordat does not call Kubernetes, so its token is not mounted
# Any user but root works. Where the platform assigns the ids, as OpenShift does, set the three numbers to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}

# A ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  enabled: false
  secret: concordat-prometheus # an existing Secret with ca.pem and viewer-prometheus.pem
  interval: 15s
  labels: {} # by which your Prometheus selects it

# A CronJob that takes backups, if there is a schedule.
backup:
  schedule: "" # such as "0 3 * * *"
  secret: concordat-backup # an existing Secret with backup-nightly.pem
  volume: {} # such as {persistentVolumeClaim: {claimName: concordat-backups}}
  file: concordat.backup # each backup replaces the last. With $(POD_NAME).backup, all stay until you delete them

# An upgrade is refused while some nodes are ready and others are not, because it would stop a further one.
# Pass --set allowNodeDown=true to accept that outage for one upgrade.
allowNodeDown: false

# A rolling update leaves the pods below this number as they are.
partition: 0

# Any task stops all nodes. "stop" does nothing else; the others run one pod on the volume of the given node.
maintenance:
  task: "" # stop, restore, inspect or recover
  node: 0
