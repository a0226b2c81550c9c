//go:build servers

package postgres_test

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
)

var (
	// documentedConninfo matches a connection string that is quoted, or has a line to itself.
	documentedConninfo = regexp.MustCompile("(?m)(?:^|['`\"])host=[\\w.,-]+((?: \\w+=[\\w-]+)*)(?:$|['`\"])")
	libpqOnlyOptions   = regexp.MustCompile("(?m)^\\| libpq.*?`(\\w+=.*?)`")
)

// documentedOptions returns the first group of each match in the pages, the manifests and the commands, with its file.
func (c *cluster) documentedOptions(pattern *regexp.Regexp) map[string]string {
	found := map[string]string{}
	for _, root := range []string{"README.md", "docs", "deploy", "cmd"} {
		c.Must(filepath.WalkDir(filepath.Join("../..", root), func(path string, e fs.DirEntry, err error) error {
			if err != nil || !e.Type().IsRegular() || strings.HasSuffix(path, "_test.go") {
				return err
			}
			text, err := os.ReadFile(path)
			for _, m := range pattern.FindAllSubmatch(text, -1) {
				found[string(m[1])] = path
			}
			return err
		}))
	}
	if len(found) == 0 {
		c.Fatalf("nothing matches %s", pattern)
	}
	return found
}

//test:ci
func TestDocumentedConnectionStringsFindPrimary(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	silent, err := net.Listen("tcp", c.Subnet+"99:6432") // like a machine that hangs, it never answers
	c.Must(err)
	defer silent.Close()
	hosts := fmt.Sprintf("host=%s99,%s,%s port=6432 user=%s dbname=postgres ",
		c.Subnet, c.others(p)[0].IP, p.IP, superuser())
	const insert = "insert into t values ('a')"
	drivers := map[string]func(context.Context, string) error{
		"libpq": func(ctx context.Context, conninfo string) error {
			_, err := rig.Output(exec.CommandContext(ctx, filepath.Join(*binDir, "psql"), "-X", "-c", insert, conninfo))
			return err
		},
		"pgx": func(ctx context.Context, conninfo string) error {
			conn, err := pgx.Connect(ctx, conninfo)
			if err != nil {
				return err
			}
			defer conn.Close(ctx)
			_, err = conn.Exec(ctx, insert)
			return err
		},
	}
	try := func(driver, options, file string) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := drivers[driver](ctx, hosts+options); err != nil {
			t.Errorf("%s: %s with %q: %v", file, driver, options, err)
		}
	}
	for options, file := range c.documentedOptions(documentedConninfo) {
		try("libpq", options, file)
		try("pgx", options, file)
	}
	for options, file := range c.documentedOptions(libpqOnlyOptions) {
		try("libpq", "host="+p.IP+" "+options, file)
	}
}
