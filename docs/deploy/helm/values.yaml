# See docs/operate/kubernetes.md.

# The image that you have built from docs/deploy/docker/Dockerfile. Required.
image: ""
imagePullSecrets: []

# The number of nodes. Read "Scaling" before you change it in a running cluster.
replicas: 3

# An existing Secret with node-POD.pem for each pod, and the files that `databases` names.
secret: concordat

# The databases whose agents the nodes run, as in a --databases-file. The list is stored in a ConfigMap, so keep
# passwords out of the DSNs: password-file names a key of `secret`. A change restarts the nodes one at a time.
databases: {}
#  seats:
#    postgres: postgres://concordat_agent@postgres:5432/seats
#    password-file: seats.password
#  payments:
#    mysql: concordat_agent@tcp(mariadb:3306)/payments
#    password-file: payments.password

# An existing Secret with operator-admin.pem. If it is set, 'helm install' creates the cluster; an upgrade never does.
# Leave it empty with tools that run 'helm template', such as Argo CD: to the chart, each of their runs is an install.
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
podAnnotations: {}

# A rolling update leaves the pods below this number as they are.
partition: 0

# Any task stops all nodes. "stop" does nothing else; the others run one pod on the volume of the given node.
maintenance:
  task: "" # stop, restore, inspect or recover
  node: 0
