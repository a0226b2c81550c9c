package conf

import (
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
)

const declaration = `settings:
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
`

const (
	primaryHosts = `{{or .Primary (join "," .Endpoints)}}`
	verifyFull   = `sslmode=verify-full&sslrootcert={{query .RootsFile}}`
	primaryURL   = `postgresql://{{.Login}}@` + primaryHosts + `/{{.App}}?` + verifyFull +
		`{{if not .Primary}}&target_session_attrs=read-write&connect_timeout=5{{end}}`
	jdbcURL = `jdbc:postgresql://` + primaryHosts + `/{{.App}}?user={{.App}}&` + verifyFull +
		`&targetServerType=primary`
)

// Profile describes PostgreSQL to Cairn's tools.
func Profile() profile.Profile {
	return profile.Profile{
		Name:     "postgres",
		Title:    "PostgreSQL",
		Group:    "pg",
		Port:     5432,
		HTTPPort: 8008,

		Terms:  shard.Terms{Leader: "primary", Follower: "standby", Epoch: "timeline", Offset: "LSN", HexOffset: true},
		States: []string{"rewinding", "released"},
		// A failover ends every session, and the former primary must restart and may need a rewind.
		FailoverAfter: 5 * time.Second,

		TLS:       true,
		Witnesses: true,
		Backups:   true,

		Declaration:   declaration,
		Creates:       profile.CreatesDatabase,
		ReservedNames: `postgres|cairn|cairn_drill|public|none|template[01]|pg_.*`,

		Connection:       primaryURL,
		OtherConnections: map[string]string{"jdbc": jdbcURL},
		Client:           `psql '` + primaryURL + `'`,
		Advice:           "Next, test a switchover and a restore: cairn drill",

		Pod: profile.Pod{
			File: `parameters: {listen_addresses: "*"}`, // kubectl port-forward connects to localhost
			Variables: map[string]string{
				"PGHOST":        "{{host .Primary}}",
				"PGDATABASE":    "{{.App}}",
				"PGUSER":        "{{.App}}",
				"PGPASSWORD":    "{{.Password}}",
				"PGSSLMODE":     "verify-full",
				"PGSSLROOTCERT": "{{.RootsFile}}",
				"DATABASE_URL":  primaryURL,
				"STANDBY_URL":   `postgresql://{{.Login}}@{{.Standbys}}/{{.App}}?` + verifyFull,
			},
			StopSeconds:  600,
			SharedMemory: true, // for parallel queries
			WALKey:       "wal_directory",
		},
	}
}
