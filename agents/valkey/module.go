package valkey

import (
	"context"
	_ "embed" // for the module's source
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/shard/supervisor"
)

//go:embed module/cairn.c
var moduleSource []byte

// InstallModule compiles the fencing module, and writes it to output. It needs a C compiler ($CC or cc), but no file of
// Valkey. Running servers keep the module that they have loaded.
func InstallModule(ctx context.Context, output string) error {
	if err := os.MkdirAll(filepath.Dir(output), 0o755); err != nil {
		return err
	}
	return supervisor.CompileModule(ctx, moduleSource, output)
}
