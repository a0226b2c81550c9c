package postgres

import (
	"context"
	"embed"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

//go:embed module/cairn.c
var moduleFiles embed.FS

// InstallModule compiles the fencing module for the PostgreSQL whose programs are in binDir, and returns the module's
// path. It writes the module to output, or into the server's library directory if output is empty. It needs a C
// compiler ($CC or cc) and the server's headers. Running servers keep the module that they have loaded.
func InstallModule(ctx context.Context, binDir, output string) (string, error) {
	out, err := exec.CommandContext(ctx, filepath.Join(binDir, "pg_config"),
		"--includedir-server", "--includedir", "--pkglibdir").Output()
	dirs := strings.Split(strings.TrimSpace(string(out)), "\n")
	if err != nil || len(dirs) != 3 {
		return "", fmt.Errorf("pg_config in %s does not name the server's directories: %w", binDir, err)
	}
	if output == "" {
		output = filepath.Join(dirs[2], "cairn.so")
	}
	// A server that was built with an old glibc, as conda-forge's is, includes xlocale.h. Since glibc 2.26, locale.h
	// has its contents, so an empty file can stand in for it.
	fallback, err := datadir.MakeScratch("", "module")
	if err != nil {
		return "", err
	}
	defer datadir.RemoveScratch(fallback)
	if err := os.WriteFile(filepath.Join(fallback, "xlocale.h"), nil, 0o644); err != nil {
		return "", err
	}
	sources, _ := fs.Sub(moduleFiles, "module") // the name is valid
	err = supervisor.CompileModule(ctx, sources, output, "-I", dirs[0], "-I", dirs[1], "-idirafter", fallback)
	if err != nil {
		return "", fmt.Errorf("%w\nOn Debian: apt-get install gcc libkrb5-dev postgresql-server-dev-all", err)
	}
	return output, nil
}
