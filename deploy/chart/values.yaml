# The number of pods. The policy of the group, below, sets how many of them have a copy of the database.
replicas: 3

image:
  registry: ghcr.io/cairndb
  # The defaults are cairn-postgres:VERSION-MAJOR, cairn-valkey:VERSION, and cairn:VERSION without a database.
  repository: ""
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

postgres:
  # Without PostgreSQL and Valkey, the pods are a plain cluster that serves etcd's API.
  enabled: true
  version: 17
  # The application's database, and its owner. The Secret NAME-app has the connection.
  database: app
  # What the server requests. The memory is also its limit, for which it is sized.
  cpu: 1
  memory: 2Gi

valkey:
  # The pods run Valkey instead of PostgreSQL. A release cannot change from one to the other.
  enabled: false
  # The application's user. The Secret NAME-app has the connection.
  user: app
  # What the server requests. The memory is also its limit, and half of it is the default of maxmemory.
  cpu: 1
  memory: 2Gi

node:
  # What the Cairn node requests. It sizes itself for this memory.
  cpu: 250m
  memory: 512Mi
  # More flags of cairn start, such as {auto-compaction-retention: 1h}.
  settings: {}

# The sizes of each pod's volumes. They can grow if the class allows that.
storage:
  class: ""
  store: 10Gi
  data: 20Gi
  # Empty: PostgreSQL's WAL is on the volume of the data. This volume cannot be added or removed later.
  wal: ""

# For PostgreSQL only.
backup:
  # As for cairn setup, such as s3://bucket/shop?region=eu-west-1. Empty: there are no backups.
  url: ""
  # The certificates that verify the object store, in PEM. Empty: those of the image.
  ca: ""
  # If all volumes are empty, restore the database from the backups.
  restore: false

# A Secret of yours, whose keys become the secrets of the group: s3-key, s3-key-secret, backup-passphrase, and the
# passwords of the users. The chart generates the passphrase and the passwords that it lacks.
existingSecret: ""

# The declaration of cairn apply. The chart adds the application's user and database, the names of the Services, and
# with backup.url a weekly full and a daily incremental backup. It omits the group of a database that does not run.
cluster:
  version: 1
  groups:
    pg:
      storage: postgres
      policy:
        replicas: 3
      settings:
        tls: "on"
        sizing: auto
        parameters:
          max_connections: 200
          max_worker_processes: 12
        pg_hba:
          - hostssl all all all scram-sha-256
    valkey:
      storage: valkey
      policy:
        replicas: 3
      settings:
        tls: "on"
        agent_password: ${secret:cairn-agents}
        parameters:
          appendonly: "yes"

# The gates of new pods and new settings.
rollout:
  # How long a changed pod must stay healthy before the next one changes.
  bake: 30s
  # How long a changed pod may take to catch up.
  deadline: 10m

# Spread the pods over the zones, and tell Cairn the zone of each. This needs a ClusterRole that can get nodes.
zones: true
# With false, two pods may share a machine, so that the loss of one machine can stop the database.
separateMachines: true
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
clusterDomain: cluster.local

# Objects for the Prometheus Operator.
monitoring:
  podMonitor: false
  # The rules cover all Cairn clusters that a Prometheus scrapes, so only one release needs them.
  alerts: false
  # The labels by which your Prometheus selects both.
  labels: {}
