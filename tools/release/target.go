package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sync/errgroup"
)

// target builds the files of a release for one platform.
type target struct {
	os, arch string // as in GOOS and GOARCH
	programs []string
	dir      string // a temporary directory, which receives the binaries
	modules  tree   // the server modules, by their paths below the prefix

	// pack sets the remaining fields.
	*release
	binaries map[string][]byte // by the name of the program
	licences []byte            // the licences of Cairn and of every linked library
}

// newTarget returns the target for a platform of the form [OS/]ARCH. Only Linux gets the agents and the sidecar.
func newTarget(platform, workDir string) *target {
	t := &target{os: "linux", arch: platform, programs: []string{"cairn"}}
	if system, arch, ok := strings.Cut(platform, "/"); ok {
		t.os, t.arch = system, arch
	}
	if t.os == "linux" {
		t.programs = append(t.programs, "cairn-postgres", "cairn-valkey", "cairn-etcd", "cairn-kube")
	}
	t.dir = filepath.Join(workDir, t.os, t.arch)
	return t
}

// compile builds the programs. It differs from make build only in the linker's flags, so both share Go's cache.
func (t *target) compile(version string) error {
	ldflags := "-s -w" // stack traces and profiles do not need the symbol table
	if version != "" {
		ldflags += " -X github.com/cairndb/cairn/internal/base.Release=" + version
	}
	for _, program := range t.programs {
		cmd := exec.Command("go", "build", "-trimpath", "-buildvcs=auto", "-ldflags", ldflags, "-o", t.dir+"/")
		cmd.Dir = sourceDir(program)
		cmd.Env = append(os.Environ(),
			"GOOS="+t.os, "GOARCH="+t.arch, "GOAMD64=v1", "GOARM64=v8.0", "CGO_ENABLED=0", "GOFLAGS=-mod=readonly")
		if _, err := output(cmd); err != nil {
			return err
		}
	}
	return nil
}

// sourceDir returns the directory of a program. Go's commands must run there, because cairn-kube has its own module.
func sourceDir(program string) string { return "cmd/" + program }

// pack writes the target's files of the release, from the compiled programs.
func (t *target) pack(r *release) (err error) {
	t.release, t.binaries = r, map[string][]byte{}
	for _, program := range t.programs {
		t.binaries[program], err = os.ReadFile(filepath.Join(t.dir, t.executable(program)))
		if err != nil {
			return err
		}
	}
	t.licences, err = t.collectLicences()
	if err != nil {
		return err
	}

	var group errgroup.Group
	create := func(extension string, write func(io.Writer) error) {
		group.Go(func() error { return createFile(t.path(extension), write) })
	}
	create("cdx.json", t.writeSBOM)
	if archive := t.files("cairn-" + t.version).withDate(t.date); t.os == "windows" {
		create("zip", archive.writeZip)
	} else {
		create("tar.gz", archive.writeTarGzip)
	}
	if t.os == "linux" {
		create("deb", func(w io.Writer) error { return t.writePackage(w, "deb") })
		create("rpm", func(w io.Writer) error { return t.writePackage(w, "rpm") })
		create("image.tar", t.writeImage)
	}
	return group.Wait()
}

// executable returns the name of a program's file.
func (t *target) executable(program string) string {
	if t.os == "windows" {
		return program + ".exe"
	}
	return program
}

// path returns the path of an output file, such as cairn_1.2.3_amd64.deb or cairn_1.2.3_windows_amd64.zip.
func (t *target) path(extension string) string {
	platform := strings.TrimPrefix(t.os+"_"+t.arch, "linux_")
	return filepath.Join(t.outDir, fmt.Sprintf("cairn_%s_%s.%s", t.version, platform, extension))
}

// files returns the files that the archives and the packages have in common, below the directory prefix.
func (t *target) files(prefix string) tree {
	files := tree{prefix + "/share/doc/cairn/copyright": {Data: t.licences, Mode: 0o644}}
	for program, binary := range t.binaries {
		files[prefix+"/bin/"+t.executable(program)] = &file{Data: binary, Mode: 0o755}
	}
	for name, module := range t.modules {
		files[prefix+"/"+name] = module
	}
	if t.os == "linux" { // the manuals describe the programs for Linux
		for name, manual := range t.manuals {
			files[prefix+"/"+name] = manual
		}
	}
	return files
}

func createFile(path string, write func(io.Writer) error) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(write(f), f.Close())
}
