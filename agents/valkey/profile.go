package valkey

import "github.com/cairndb/cairn/shard/profile"

const declaration = `settings:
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
`

// sentinelAddresses are the agents' discovery ports. They are also the seeds of a cluster client, because copies move,
// and so no server's port lasts.
const sentinelAddresses = `{{join "," .Addresses.sentinel}}`

const shardingLimits = "A sharded group needs a cluster client, and has only database 0. " +
	"It refuses PUBLISH: use SPUBLISH.\n" +
	"Shards cannot be split, so their number is fixed, and limits the number of primaries."

const advice = `{{if .Shards -}}
Give your cluster client the seeds ` + sentinelAddresses + `.
To scale, join or decommission a machine. Next, test a switchover and a restore of each shard: cairn drill
{{- else -}}
A client of Sentinel asks ` + sentinelAddresses + ` for the name valkey.
Next, set maxmemory in the declaration, and test a switchover and a restore: cairn drill
{{- end}}`

// podURL leads to the primary, or else to the first seed, which is the Service of the discovery port.
const podURL = `rediss://{{.Login}}@` +
	`{{if .Shards}}{{with .Addresses.sentinel}}{{index . 0}}{{end}}{{else}}{{.Primary}}{{end}}`

// Profile describes Valkey to Cairn's tools.
func Profile() profile.Profile {
	return profile.Profile{
		Name:     "valkey",
		Title:    "Valkey",
		Port:     6379,
		HTTPPort: 8009,
		Ports:    map[string]int{"sentinel": defaultSentinelPort},
		TLS:      true,
		Backups:  true,
		Sharding: &profile.Sharding{Max: maxShards, Setting: "cluster", Limits: shardingLimits},

		Declaration:   declaration,
		Creates:       profile.CreatesUser,
		ReservedNames: "cairn",
		Secrets:       []string{"cairn-agents"},

		// A list of addresses has the syntax of Lettuce, because the clients have no common one.
		Connection: `{{if .Shards}}rediss://{{.Login}}@` + sentinelAddresses +
			`{{else if .Primary}}rediss://{{.Login}}@{{.Primary}}` +
			`{{else}}rediss-sentinel://{{.Login}}@` + sentinelAddresses + `#valkey{{end}}`,
		// valkey-cli reads no map of the slots, and only follows redirections. So it must start at a server.
		Client: `valkey-cli {{if .Shards}}-c {{end}}--cacert '{{.RootsFile}}' --no-auth-warning ` +
			`-u rediss://{{.Login}}@{{.Leader}}`,
		Advice: advice,

		Pod: profile.Pod{
			// kubectl port-forward connects to localhost. A snapshot may need a second copy of each page, and the
			// kernel kills a container that exceeds its limit. Among shards, the agent divides the memory itself.
			File: `parameters: {bind: "* -::*"{{if not .Shards}}, maxmemory: "{{div .Memory 2}}"{{end}}}`,
			Variables: map[string]string{
				"VALKEY_HOST":          "{{host .Primary}}",
				"VALKEY_USER":          "{{.App}}",
				"VALKEY_PASSWORD":      "{{.Password}}",
				"VALKEY_URL":           podURL,
				"VALKEY_REPLICA_URL":   "{{with .Standbys}}rediss://{{$.Login}}@{{.}}{{end}}",
				"VALKEY_SENTINEL":      "{{if not .Shards}}" + sentinelAddresses + "{{end}}",
				"VALKEY_SENTINEL_NAME": "{{if not .Shards}}valkey{{end}}",
				"VALKEY_SEEDS":         "{{if .Shards}}" + sentinelAddresses + "{{end}}",
			},
			StopSeconds: 600,
		},
	}
}
