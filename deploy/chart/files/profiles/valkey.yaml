name: valkey
title: Valkey
group: valkey
user: valkey
port: 6379
http_port: 8009
ports:
    sentinel: 26379
terms:
    leader: primary
    follower: replica
tls: true
backups: true
declaration: |
    settings:
      tls: "on"
    {{- with .Names}}
      names: {{toJson .}}
    {{- end}}
      agent_password: ${secret:cairn-agents}
      parameters:
        appendonly: "yes"
        # maxmemory: 4gb
      users:
        {{quote .App}}: {password: "${secret:{{.App}}}"}
creates: user
reserved_names: cairn
secrets:
    - cairn-agents
connection: '{{if .Primary}}rediss://{{.Login}}@{{.Primary}}{{else}}rediss-sentinel://{{.Login}}@{{join "," .Addresses.sentinel}}#valkey{{end}}'
client: valkey-cli --cacert '{{.RootsFile}}' --no-auth-warning -u rediss://{{.Login}}@{{.Leader}}
advice: |-
    A client of Sentinel asks {{join "," .Addresses.sentinel}} for the name valkey.
    Next, set maxmemory in the declaration, and test a switchover and a restore: cairn drill
pod:
    file: 'parameters: {bind: "* -::*", maxmemory: "{{div .Memory 2}}"}'
    variables:
        VALKEY_HOST: '{{host .Primary}}'
        VALKEY_PASSWORD: '{{.Password}}'
        VALKEY_REPLICA_URL: rediss://{{.Login}}@{{.Standbys}}
        VALKEY_SENTINEL: '{{join "," .Addresses.sentinel}}'
        VALKEY_SENTINEL_NAME: valkey
        VALKEY_URL: rediss://{{.Login}}@{{.Primary}}
        VALKEY_USER: '{{.App}}'
    stop_seconds: 600
