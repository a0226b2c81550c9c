# Every value that adds something.
replicas: 4
image: {tag: golden, registry: registry.example.com/db, pullSecrets: [{name: registry}]}
database: {app: shop, cpu: 500m, memory: 8Gi}
node: {settings: {log-format: json, quota-backend-bytes: 8000000000}}
storage: {class: fast, data: 100Gi, wal: 10Gi}
backup: {url: "s3://bucket/shop?region=eu-west-1", ca: "a certificate\n"}
restore: {url: "s3://bucket/shop?region=eu-west-1", time: "2026-03-01T14:05:00Z", takeOver: true}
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
