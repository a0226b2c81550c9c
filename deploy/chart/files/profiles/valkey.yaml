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
sharding:
    max: 256
    setting: cluster
    limits: |-
        A sharded group needs a cluster client, and has only database 0. It refuses PUBLISH: use SPUBLISH.
        Shards cannot be split, so their number is fixed, and limits the number of primaries.
declaration: |
    settings:
    {{- if .Shards}}
      cluster: true
    {{- end}}
      tls: "on"
    {{- with .Names}}
      names: {{toJson .}}
    {{- end}}
      agent_password: ${secret:cairn-agents}
      parameters:
        appendonly: "yes"
    {{- if not .Shards}}
        # maxmemory: 4gb
    {{- end}}
      users:
        {{quote .App}}: {password: "${secret:{{.App}}}"}
creates: user
reserved_names: cairn
secrets:
    - cairn-agents
connection: '{{if .Shards}}rediss://{{.Login}}@{{join "," .Addresses.sentinel}}{{else if .Primary}}rediss://{{.Login}}@{{.Primary}}{{else}}rediss-sentinel://{{.Login}}@{{join "," .Addresses.sentinel}}#valkey{{end}}'
client: valkey-cli {{if .Shards}}-c {{end}}--cacert '{{.RootsFile}}' --no-auth-warning -u rediss://{{.Login}}@{{.Leader}}
advice: |-
    {{if .Shards -}}
    Give your cluster client the seeds {{join "," .Addresses.sentinel}}.
    To scale, join or decommission a machine. Next, test a switchover and a restore of each shard: cairn drill
    {{- else -}}
    A client of Sentinel asks {{join "," .Addresses.sentinel}} for the name valkey.
    Next, set maxmemory in the declaration, and test a switchover and a restore: cairn drill
    {{- end}}
pod:
    file: 'parameters: {bind: "* -::*"{{if not .Shards}}, maxmemory: "{{div .Memory 2}}"{{end}}}'
    variables:
        VALKEY_HOST: '{{host .Primary}}'
        VALKEY_PASSWORD: '{{.Password}}'
        VALKEY_REPLICA_URL: '{{with .Standbys}}rediss://{{$.Login}}@{{.}}{{end}}'
        VALKEY_SEEDS: '{{if .Shards}}{{join "," .Addresses.sentinel}}{{end}}'
        VALKEY_SENTINEL: '{{if not .Shards}}{{join "," .Addresses.sentinel}}{{end}}'
        VALKEY_SENTINEL_NAME: '{{if not .Shards}}valkey{{end}}'
        VALKEY_URL: rediss://{{.Login}}@{{if .Shards}}{{with .Addresses.sentinel}}{{index . 0}}{{end}}{{else}}{{.Primary}}{{end}}
        VALKEY_USER: '{{.App}}'
    stop_seconds: 600
