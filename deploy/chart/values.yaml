# The number of pods. One is enough to begin, and three survive the loss of one. The policy of the group, below, sets
# how many of them have a copy of the database.
replicas: 3
# The number of shards over which the database spreads its keys, for cluster clients. 0: each copy has all the data.
# Only some databases support this, such as Valkey, which then refuses PUBLISH: use SPUBLISH. Shards cannot be split, so
# the number cannot change after the installation.
shards: 0
# Allow an upgrade whose fewer pods or new policy weaken a promise, such as surviving the loss of a zone.
acceptWeakerPromise: false

# The start of all objects' names. The default is the name of the release. It cannot change after the installation.
fullnameOverride: ""
# The label app.kubernetes.io/name. The default is cairn.
nameOverride: ""
# For all objects and pods. Claims get neither, because Kubernetes cannot change their templates.
commonLabels: {}
commonAnnotations: {}

image:
  registry: ghcr.io/cairndb
  # The default is cairn-NAME:VERSION for the database NAME, and cairn:VERSION without one.
  repository: ""
  tag: ""
  # Pins the image, as in sha256:0123….
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

database:
  # postgres, valkey, or none for a plain cluster that serves etcd's API. A release cannot change its database.
  name: postgres
  # For any other database, also the output of cairn-NAME profile: --set-file database.profile=FILE.
  profile: ""
  # The major version, for a database with an image for each. It ends the default tag, as in cairn-postgres:VERSION-17.
  versions:
    postgres: 17
  # The application's user, and in PostgreSQL also its database. The Secret NAME-app has the connection.
  app: app
  # What the server requests. The memory is also its limit, for which it is sized.
  cpu: 1
  memory: 2Gi
  # Adds to the resources of the server's container, such as {limits: {cpu: 4}}.
  resources: {}
  # Adds to containerSecurityContext. The image must know this user.
  securityContext: {runAsUser: 999, runAsGroup: 999}
  # More variables and mounts for that container. The volumes come from extraVolumes.
  extraEnv: []
  extraVolumeMounts: []

node:
  # What the Cairn node requests. It sizes itself for this memory.
  cpu: 250m
  memory: 512Mi
  # More flags of cairn start, such as {auto-compaction-retention: 1h}.
  settings: {}
  # Adds to the resources of the node's container. A node that reaches a limit for the CPU misses its heartbeats.
  resources: {}
  # More variables and mounts for that container.
  extraEnv: []
  extraVolumeMounts: []

# The container sidecar, the init container and the Jobs.
sidecar:
  resources:
    requests: {cpu: 20m, memory: 64Mi}

# The Services for clients. A client outside Kubernetes must find the name that it uses in the servers' certificates, so
# add that name to cluster.groups.GROUP.settings.names.
service:
  type: ClusterIP
  labels: {}
  annotations: {}
  # For the type LoadBalancer.
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  # For the types NodePort and LoadBalancer. Empty: Kubernetes chooses.
  externalTrafficPolicy: ""
  # The same keys, and nodePort, for single Services: {rw: {type: LoadBalancer}, ro: {}, sentinel: {}}.
  overrides: {}

# The sizes of each pod's volumes. They can grow if the class allows that.
storage:
  class: ""
  store: 10Gi
  data: 20Gi
  # Empty: PostgreSQL's WAL is on the volume of the data. This volume cannot be added or removed later.
  wal: ""

# For PostgreSQL and Valkey.
backup:
  # As for cairn setup, such as s3://bucket/shop?region=eu-west-1. Empty: there are no backups.
  url: ""
  # The certificates that verify the object store, in PEM. Empty: those of the image.
  ca: ""

# Where the database comes from if all volumes are empty. This never replaces a database that exists.
restore:
  # The backup.url of the original. The result is a clone, which only reads there, and has no backup.url.
  url: ""
  # Keep the commits up to this time, such as 2026-03-01T14:05:00Z. Empty: keep all.
  time: ""
  # Continue to write to that repository, which must also be backup.url. The original must never run again.
  takeOver: false
  # If only the volumes store are lost: a Secret whose key snapshot.key opens the snapshots of cluster.policy.snapshots.
  # The newest one is restored, and the database continues with the volumes data. This needs none of the values above.
  snapshotKey: ""

# A Secret of yours, whose keys become the secrets of the group: s3-key, s3-key-secret, backup-passphrase, and the
# passwords of the users. The chart generates the passphrase and the passwords that it lacks.
existingSecret: ""

# The declaration of cairn apply. Its defaults are three copies, or one with fewer than three pods, the first
# declaration in the database's profile (see files/profiles), and with backup.url a weekly full and a daily incremental
# backup. The chart omits the group of a database that does not run.
cluster:
  version: 1
  groups:
    pg: {storage: postgres}
    valkey: {storage: valkey}

# The gates of new pods and new settings.
rollout:
  # How long a changed pod must stay healthy before the next one changes.
  bake: 30s
  # How long a changed pod may take to catch up.
  deadline: 10m
  # Proceed while the maintenance window is closed.
  ignoreWindow: false

# Spread the pods over the zones, and tell Cairn the zone of each. This needs a ClusterRole that can get nodes.
zones: true
# With false, two pods may share a machine, so that the loss of one machine can stop the database.
separateMachines: true
nodeSelector: {}
tolerations: []
priorityClassName: ""
clusterDomain: cluster.local

# These apply to the pods of the StatefulSet, but not to the Jobs. The rules add to those of zones and separateMachines.
podLabels: {}
podAnnotations: {}
affinity: {}
topologySpreadConstraints: []
extraContainers: []
extraVolumes: []

# Both meet the restricted Pod Security Standard. Set a key to null to remove it.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  # All containers are in this group, so the node can open the agent's socket. Without it, they must share one user.
  fsGroup: 999
  # With Always, the kubelet and then the agent change the mode of every file at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

serviceAccount:
  annotations: {}
podDisruptionBudget:
  enabled: true

# Objects for the Prometheus Operator.
monitoring:
  podMonitor: false
  # The rules cover all Cairn clusters that a Prometheus scrapes, so only one release needs them.
  alerts: false
  # The labels by which your Prometheus selects both.
  labels: {}
