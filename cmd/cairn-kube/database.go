package main

import (
	"fmt"
	"net"
	"net/url"
	"strconv"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
)

// database has all that differs between the databases of the chart. Its zero value stands for a cluster without one.
type database struct {
	name           string // of the storage, and of the agent's container, file and directory
	group          string
	port, httpPort string

	// agentKeys returns the keys of the agent's file that only this database has.
	agentKeys func(*podInit) (fields, error)
	// connection returns the keys of the application's Secret. host returns the name of the Service with a suffix.
	connection func(user, password string, host func(suffix string) string) map[string]string
}

const (
	postgresPort = "5432"
	valkeyPort   = "6379"
	valkeyGroup  = "valkey"
	sentinelPort = "26379"
)

// databaseNamed returns the database for the value of $DATABASE.
func databaseNamed(name string) (database, error) {
	db, ok := map[string]database{
		"":         {},
		"postgres": {name, "pg", postgresPort, "8008", postgresAgentKeys, postgresConnection},
		"valkey":   {name, valkeyGroup, valkeyPort, "8009", valkeyAgentKeys, valkeyConnection},
	}[name]
	if !ok {
		return db, fmt.Errorf("$DATABASE: this version of cairn-kube does not know %s", name)
	}
	return db, nil
}

func (d database) exists() bool { return d.name != "" }

func (d database) agentFile() string { return "/etc/cairn/" + d.name + ".yaml" }

// agentDir is empty, and thus does not exist, in a cluster without a database.
func (d database) agentDir() string {
	if !d.exists() {
		return ""
	}
	return dataVolume + "/" + d.name
}

func postgresAgentKeys(p *podInit) (fields, error) {
	file := fields{"parameters": fields{"listen_addresses": "*"}} // kubectl port-forward connects to localhost
	if p.hasWAL {
		file["wal_directory"] = walVolume
	}
	if p.backup == "" {
		return file, nil
	}
	repository, err := pgurl.ParseRepository(p.backup)
	if err != nil {
		return nil, fmt.Errorf("backup.url: %w", err)
	}
	options := repository.Options(func(name string) string { return "${secret:" + name + "}" })
	if p.backupCA != "" {
		options["repo1-storage-ca-file"] = p.backupCA
	}
	file["backup"] = fields{"pgbackrest": options}
	return file, nil
}

// postgresConnection returns libpq's variables, and two URLs.
func postgresConnection(user, password string, host func(string) string) map[string]string {
	url := func(suffix string) string {
		return pgurl.Primary{
			User:           user,
			Database:       user,
			Password:       password,
			VirtualAddress: net.JoinHostPort(host(suffix), postgresPort),
			RootsFile:      clientRootsFile,
		}.URL()
	}
	return map[string]string{
		"PGHOST":        host(primarySuffix),
		"PGDATABASE":    user,
		"PGUSER":        user,
		"PGPASSWORD":    password,
		"PGSSLMODE":     "verify-full",
		"PGSSLROOTCERT": clientRootsFile,
		"DATABASE_URL":  url(primarySuffix),
		"STANDBY_URL":   url(standbySuffix),
	}
}

func valkeyAgentKeys(p *podInit) (fields, error) {
	return fields{
		"sentinel": ":" + sentinelPort,
		"parameters": fields{
			"bind": "* -::*", // kubectl port-forward connects to localhost
			// A snapshot may need a second copy of each page, and the kernel kills a container that exceeds its limit.
			"maxmemory": strconv.FormatInt(p.memory/2, 10),
		},
	}, nil
}

func valkeyConnection(user, password string, host func(string) string) map[string]string {
	url := func(suffix string) string {
		return fmt.Sprintf("rediss://%s@%s:%s", url.UserPassword(user, password), host(suffix), valkeyPort)
	}
	return map[string]string{
		"VALKEY_HOST":          host(primarySuffix),
		"VALKEY_USER":          user,
		"VALKEY_PASSWORD":      password,
		"VALKEY_URL":           url(primarySuffix),
		"VALKEY_REPLICA_URL":   url(standbySuffix),
		"VALKEY_SENTINEL":      net.JoinHostPort(host(sentinelSuffix), sentinelPort),
		"VALKEY_SENTINEL_NAME": valkeyGroup,
	}
}
