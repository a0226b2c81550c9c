name: postgres
title: PostgreSQL
group: pg
user: postgres
port: 5432
http_port: 8008
terms:
    leader: primary
    follower: standby
    epoch: timeline
    offset: LSN
    hex_offset: true
states:
    - rewinding
    - released
failover_after: 5s
tls: true
witnesses: true
backups: true
declaration: |
    settings:
      tls: "on"
    {{- with .Names}}
      names: {{toJson .}}
    {{- end}}
      sizing: auto
      parameters:
        max_connections: 200
        max_worker_processes: 12
      pg_hba:
        - hostssl all all {{.Clients}} scram-sha-256
    objects:
      roles:
        {{quote .App}}: {password: "${secret:{{.App}}}"}
      databases:
        {{quote .App}}: {owner: {{quote .App}}}
creates: database
reserved_names: postgres|cairn|cairn_drill|public|none|template[01]|pg_.*
connection: postgresql://{{.Login}}@{{or .Primary (join "," .Endpoints)}}/{{.App}}?sslmode=verify-full&sslrootcert={{query .RootsFile}}{{if not .Primary}}&target_session_attrs=read-write&connect_timeout=5{{end}}
other_connections:
    jdbc: jdbc:postgresql://{{or .Primary (join "," .Endpoints)}}/{{.App}}?user={{.App}}&sslmode=verify-full&sslrootcert={{query .RootsFile}}&targetServerType=primary
client: psql 'postgresql://{{.Login}}@{{or .Primary (join "," .Endpoints)}}/{{.App}}?sslmode=verify-full&sslrootcert={{query .RootsFile}}{{if not .Primary}}&target_session_attrs=read-write&connect_timeout=5{{end}}'
advice: 'Next, test a switchover and a restore: cairn drill'
pod:
    file: 'parameters: {listen_addresses: "*"}'
    variables:
        DATABASE_URL: postgresql://{{.Login}}@{{or .Primary (join "," .Endpoints)}}/{{.App}}?sslmode=verify-full&sslrootcert={{query .RootsFile}}{{if not .Primary}}&target_session_attrs=read-write&connect_timeout=5{{end}}
        PGDATABASE: '{{.App}}'
        PGHOST: '{{host .Primary}}'
        PGPASSWORD: '{{.Password}}'
        PGSSLMODE: verify-full
        PGSSLROOTCERT: '{{.RootsFile}}'
        PGUSER: '{{.App}}'
        STANDBY_URL: postgresql://{{.Login}}@{{.Standbys}}/{{.App}}?sslmode=verify-full&sslrootcert={{query .RootsFile}}
    stop_seconds: 600
    shared_memory: true
    wal_key: wal_directory
