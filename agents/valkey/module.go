package valkey

import (
	"context"
	"embed"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

//go:embed module
var moduleFiles embed.FS

// findModule returns the module that belongs to this program, or else DefaultModule. A package keeps the module of each
// version beside its programs, and an archive has it below the same prefix.
func findModule() string {
	self, _ := os.Executable()
	for _, dir := range []string{".", "../lib/cairn"} {
		path := filepath.Join(filepath.Dir(self), dir, filepath.Base(DefaultModule))
		if filepath.IsAbs(path) && disk.Exists(path) {
			return path
		}
	}
	return DefaultModule
}

// InstallModule compiles the fencing module, and writes it to output. It needs a C compiler ($CC or cc), but no file of
// Valkey. Running servers keep the module that they have loaded.
func InstallModule(ctx context.Context, output string) error {
	if err := os.MkdirAll(filepath.Dir(output), 0o755); err != nil {
		return err
	}
	sources, _ := fs.Sub(moduleFiles, "module") // the name is valid
	return supervisor.CompileModule(ctx, sources, output, "-fvisibility=hidden")
}
