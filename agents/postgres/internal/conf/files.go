package conf

import (
	"os"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// LocalFiles belong to a node, but clones and rewinds replace them with those of the primary.
var LocalFiles = []string{
	"postgresql.conf", AutoFile, PrivateFile, "pg_hba.conf", "pg_ident.conf", "server.crt", "server.key",
	"postgresql.base.conf", // Patroni moves the original postgresql.conf there, and includes it
}

// ReadFiles returns the contents of those LocalFiles that a server has, by name.
func ReadFiles(s server.Server) map[string]string {
	files := map[string]string{}
	for _, name := range LocalFiles {
		if data, err := os.ReadFile(s.Path(name)); err == nil {
			files[name] = string(data)
		}
	}
	return files
}

// WriteFiles writes the result of ReadFiles to the data directory of a server.
func WriteFiles(s server.Server, files map[string]string) error {
	for name, content := range files {
		if _, err := disk.WriteFile(s.Path(name), content); err != nil {
			return err
		}
	}
	return nil
}
