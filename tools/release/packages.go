package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/goreleaser/nfpm/v2"
	"github.com/goreleaser/nfpm/v2/deb"
	"github.com/goreleaser/nfpm/v2/rpm"
)

var packagers = map[string]nfpm.Packager{"deb": deb.Default, "rpm": rpm.DefaultRPM}

// writePackage writes the package that deploy/packages/nfpm.yaml describes, in the format deb or rpm.
func (t *target) writePackage(w io.Writer, format string) error {
	root := filepath.Join(t.dir, format)
	if err := os.CopyFS(root, t.files("usr")); err != nil {
		return err
	}
	variables := map[string]string{"VERSION": t.version, "ARCH": t.arch, "ROOT": root}
	return t.packageFrom(w, "deploy/packages/nfpm.yaml", format, variables)
}

// writeMetapackages writes the Debian packages that install Cairn together with a version of PostgreSQL.
func (r *release) writeMetapackages() error {
	for _, major := range postgresVersions {
		variables := map[string]string{"VERSION": r.version, "POSTGRES": fmt.Sprint(major)}
		path := filepath.Join(r.outDir, fmt.Sprintf("cairn-postgresql-%d_%s_all.deb", major, r.version))
		err := createFile(path, func(w io.Writer) error {
			return r.packageFrom(w, "deploy/packages/nfpm-postgresql.yaml", "deb", variables)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// packageFrom writes the package that a file of nfpm describes.
func (r *release) packageFrom(w io.Writer, description, format string, variables map[string]string) error {
	lookup := func(name string) string { return variables[name] }
	config, err := nfpm.ParseFileWithEnvMapping(description, lookup)
	if err != nil {
		return err
	}
	info, err := config.Get(format)
	if err != nil {
		return err
	}
	info.MTime = r.date
	return packagers[format].Package(info, w)
}
