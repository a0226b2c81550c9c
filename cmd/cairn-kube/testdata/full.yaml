# Every value that adds something.
replicas: 4
image:
  tag: golden
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  registry: registry.example.com/db
  pullSecrets: [{name: registry}]
database:
  app: shop
  cpu: 500m
  memory: 8Gi
  resources: {limits: {cpu: 4}}
  securityContext: {runAsGroup: 0}
  extraEnv: [{name: TZ, value: UTC}]
  extraVolumeMounts: [{name: dictionaries, mountPath: /dictionaries}]
node:
  settings: {log-format: json, quota-backend-bytes: 8000000000}
  resources: {limits: {memory: 1Gi}}
  extraEnv: [{name: OTEL_SERVICE_NAME, value: shop}]
  extraVolumeMounts: [{name: shared, mountPath: /shared}]
storage: {class: fast, data: 100Gi, wal: 10Gi}
backup: {url: "s3://bucket/shop?region=eu-west-1", ca: "a certificate\n"}
restore:
  url: "s3://bucket/shop?region=eu-west-1"
  time: "2026-03-01T14:05:00Z"
  takeOver: true
  snapshotKey: shop-snapshot
existingSecret: shop-keys
cluster:
  policy: {replace_after: 10m}
  groups:
    pg:
      policy: {full_backups: "@daily"}
      settings: {names: [shop.example.com], parameters: {work_mem: null}}
      objects:
        roles:
          shop: {connection_limit: 100}
          reports: {password: "${secret:reader}", member_of: [pg_read_all_data]}
          intern: {absent: true}
        databases:
          shop: {extensions: [pg_trgm]}
nodeSelector: {disk: ssd}
tolerations: [{key: database, operator: Exists}]
priorityClassName: high
podAnnotations: {team: shop}
monitoring: {podMonitor: true, labels: {release: prometheus}}
nameOverride: postgres
commonLabels: {team: shop}
commonAnnotations: {owner: shop@example.com}
podLabels: {tier: database}
service:
  annotations: {scheme: internal}
  loadBalancerSourceRanges: [10.0.0.0/8]
  overrides:
    rw: {type: LoadBalancer, externalTrafficPolicy: Local, annotations: {hostname: shop.example.com}}
    ro: {type: NodePort, nodePort: 30432, labels: {reads: "true"}}
sidecar: {resources: {limits: {memory: 128Mi}}}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {tier: batch}}}
topologySpreadConstraints: [{topologyKey: rack, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}]
extraContainers: [{name: exporter, image: exporter}]
extraVolumes: [{name: dictionaries, configMap: {name: dictionaries}}, {name: shared, nfs: {server: nas, path: /}}]
podSecurityContext: {fsGroup: 1000650000, runAsGroup: null}
containerSecurityContext: {readOnlyRootFilesystem: false}
serviceAccount: {annotations: {role: backups}}
rollout: {ignoreWindow: true}
