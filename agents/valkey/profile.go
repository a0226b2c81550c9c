package valkey

import "github.com/cairndb/cairn/shard/profile"

const declaration = `settings:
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
`

const sentinelAddresses = `{{join "," .Addresses.sentinel}}`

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

		Declaration:   declaration,
		Creates:       profile.CreatesUser,
		ReservedNames: "cairn",
		Secrets:       []string{"cairn-agents"},

		// The second form has the syntax of Lettuce, because the clients of Sentinel have no common one.
		Connection: `{{if .Primary}}rediss://{{.Login}}@{{.Primary}}` +
			`{{else}}rediss-sentinel://{{.Login}}@` + sentinelAddresses + `#valkey{{end}}`,
		Client: `valkey-cli --cacert '{{.RootsFile}}' --no-auth-warning -u rediss://{{.Login}}@{{.Leader}}`,
		Advice: "A client of Sentinel asks " + sentinelAddresses + " for the name valkey.\n" +
			"Next, set maxmemory in the declaration, and test a switchover and a restore: cairn drill",

		Pod: profile.Pod{
			// kubectl port-forward connects to localhost. A snapshot may need a second copy of each page, and the
			// kernel kills a container that exceeds its limit.
			File: `parameters: {bind: "* -::*", maxmemory: "{{div .Memory 2}}"}`,
			Variables: map[string]string{
				"VALKEY_HOST":          "{{host .Primary}}",
				"VALKEY_USER":          "{{.App}}",
				"VALKEY_PASSWORD":      "{{.Password}}",
				"VALKEY_URL":           "rediss://{{.Login}}@{{.Primary}}",
				"VALKEY_REPLICA_URL":   "rediss://{{.Login}}@{{.Standbys}}",
				"VALKEY_SENTINEL":      sentinelAddresses,
				"VALKEY_SENTINEL_NAME": "valkey",
			},
			StopSeconds: 600,
		},
	}
}
