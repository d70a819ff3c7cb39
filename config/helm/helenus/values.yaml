# docs/operate/kubernetes.md explains these values. `helm upgrade --reuse-values` ignores the defaults in
# this file, so the templates repeat those that release 0.9.0 did not have. values.schema.json rejects
# any other key.

image:
  # Required: where the image built from the Dockerfile was pushed.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes. Lowering it first moves the data off the highest pods.
replicas: 3
# Defaults to NAMESPACE/NAME. These two cannot change after the first start.
clusterName: ""
dataCenter: datacenter1
# Pods of another release, as POD.SERVICE.NAMESPACE. With these, the release joins that cluster and
# never creates one.
extraSeeds: []

# Other keys of `helenus config`: {"cluster.num_tokens": 8}. They are readable in the manifests, so
# secrets are rejected.
settings: {}
# Additional variables, in the format of a container's `env`. Take secrets from a `secretKeyRef`.
env: []
# CQL scripts by file name, which must end in .cql. They run once, when the cluster is created.
initScripts: {}

auth:
  enabled: true
  # The first password of the superuser `cassandra`: either a Secret with the key `password`, or
  # the password itself. Change it later with ALTER ROLE.
  existingSecret: ""
  password: ""
  # A Secret with the key `secret`, with which the pods prove to each other that they belong to the
  # cluster. If empty, the chart generates one and keeps it across upgrades. Set it if you render
  # the chart without access to the cluster (`helm template`, Argo CD), which would generate a new
  # secret every time.
  existingClusterSecret: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. If set, clients and peers must use TLS.
  existingSecret: ""
  # Subject alternative names that identify a node's certificate. Defaults to the name that
  # `helenus cert node` uses.
  nodeIdentities: []

# Encryption at rest, which cannot be turned off again.
encryption:
  # A Secret whose key `key` holds the master key, as 64 hexadecimal digits.
  existingSecret: ""
  # The same for the former master key during a rotation, or for that of another cluster's backup.
  previousSecret: ""

persistence:
  # The guide shows how to grow it. The class cannot change.
  size: 20Gi
  storageClass: ""

# The repository for scheduled backups and point-in-time restores. Set one of url,
# volume.storageClass and volume.existingClaim; without any, nothing is backed up.
backup:
  # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
  url: ""
  # A Secret whose keys become variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY,
  # GOOGLE_SERVICE_ACCOUNT_KEY, or AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY.
  existingSecret: ""
  # A ReadWriteMany volume, which all pods mount at /backups. The pods' user must be able to write it.
  volume:
    # Creates a claim of this class, which remains after `helm uninstall`.
    storageClass: ""
    size: 100Gi
    existingClaim: ""

# The node sizes its caches from the memory limit.
resources:
  requests: { cpu: "1", memory: 2Gi }
  limits: { memory: 2Gi }

# How long a pod that is asked to stop keeps serving while the cluster cannot spare it.
maxStopDelaySeconds: 600

# Pods prefer an even spread over zones. If true, a pod that would upset it stays pending.
requireZoneSpread: false
# Replaces the default, which prefers a separate host for each pod.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# For everything that the chart creates, except the claims of the nodes.
commonLabels: {}
# For the StatefulSet and the services.
annotations: {}
podLabels: {}
podAnnotations: {}

# The nodes need no access to Kubernetes, but an account can give them a cloud role for backups.
serviceAccount:
  create: false
  # Defaults to the StatefulSet's name with `create`, and otherwise to the namespace's default.
  name: ""
  annotations: {}

# If true, the pods leave their user and group to the platform. Otherwise both are 999.
openShift: false
# Fields that replace or add to the chart's, which meet the Pod Security Standard `restricted`.
podSecurityContext: {}
securityContext: {}

# Both lists have the format of a NetworkPolicy's `from`.
networkPolicy:
  enabled: true
  # Who may reach the internode port besides this release, such as another data center.
  peers: []
  # Who may reach the CQL and HTTP ports. If empty, every pod of this namespace may.
  clients: []

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# Requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
