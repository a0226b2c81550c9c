package main

import (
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
	lookup := func(name string) string { return variables[name] }
	config, err := nfpm.ParseFileWithEnvMapping("deploy/packages/nfpm.yaml", lookup)
	if err != nil {
		return err
	}
	info, err := config.Get(format)
	if err != nil {
		return err
	}
	info.MTime = t.date
	return packagers[format].Package(info, w)
}
