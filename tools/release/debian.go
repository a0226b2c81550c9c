package main

import (
	"crypto/md5"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// writeDebian writes the Debian package, from the files in deploy/debian and deploy/systemd.
func (t *target) writeDebian() error {
	files := tree{}
	files.add("usr", t.files())
	if err := errors.Join(
		files.read("etc/default/cairn", "deploy/debian/default", 0o600), // it will hold a join token
		files.read("usr/lib/systemd/system/cairn.service", "deploy/systemd/cairn.service", 0o644),
		files.read("usr/share/cairn/postgres.conf", "deploy/systemd/postgres.conf", 0o644),
	); err != nil {
		return err
	}
	control, err := t.controlFiles(files)
	if err != nil {
		return err
	}
	files.add("DEBIAN", control)

	work, err := os.MkdirTemp("", "cairn-debian-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	root := filepath.Join(work, "root") // it becomes /, and must not have the mode of a temporary directory
	if err := files.write(root, t.date); err != nil {
		return err
	}
	cmd := exec.Command("dpkg-deb", "--root-owner-group", "-Zzstd", "-z3", "--build", root, t.path("deb"))
	cmd.Env = append(os.Environ(), fmt.Sprint("SOURCE_DATE_EPOCH=", t.date.Unix()))
	_, err = output(cmd)
	return err
}

// controlFiles returns the metadata and the scripts of a package with the given files.
func (t *target) controlFiles(files tree) (tree, error) {
	var sums []byte
	size := 0
	for _, name := range slices.Sorted(maps.Keys(files)) {
		size += len(files[name].data)
		if !strings.HasPrefix(name, "etc/") { // dpkg tracks configuration files itself
			sums = fmt.Appendf(sums, "%x  %s\n", md5.Sum(files[name].data), name)
		}
	}
	control := tree{"md5sums": {data: sums, mode: 0o644}}
	// Debian sorts 0.3.0~rc.1 before 0.3.0.
	fill := strings.NewReplacer("@VERSION@", t.version, "@DEBIAN_VERSION@", strings.ReplaceAll(t.version, "-", "~"), "@ARCH@", t.arch, "@KIB@", fmt.Sprint(size/1024))
	for name, mode := range map[string]fs.FileMode{"control": 0o644, "conffiles": 0o644, "postinst": 0o755, "prerm": 0o755, "postrm": 0o755} {
		text, err := os.ReadFile("deploy/debian/" + name)
		if err != nil {
			return nil, err
		}
		control[name] = file{data: []byte(fill.Replace(string(text))), mode: mode}
	}
	return control, nil
}
