package drill

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// Loss returns shard.DrillAnswer.Loss. It looks for the initial forks of unlogged relations, because their catalogs
// would need a session in each database.
func Loss(ctx context.Context, s server.Server) (loss string, _ error) {
	visit := func(path string, _ fs.DirEntry, err error) error {
		switch {
		case strings.HasSuffix(path, "_init"):
			loss = "the rows of all unlogged tables"
			return fs.SkipAll
		case err != nil && !errors.Is(err, fs.ErrNotExist): // the server may have just dropped a database
			return err
		}
		return ctx.Err()
	}
	for _, dir := range append(s.TablespaceDirs(), s.Path("base")) {
		if err := filepath.WalkDir(dir, visit); err != nil || loss != "" {
			return loss, err
		}
	}
	return "", nil
}
