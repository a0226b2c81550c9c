// Command release builds the files of a release: for each architecture an archive of static binaries, a Debian package, a container image and a bill of
// materials, and their checksums. Run it in the root of the repository, with make release.
//
// The files depend only on the commit, the version of Go, and, for the Debian package, the version of dpkg-deb.
package main

import (
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
)

const homepage = "https://github.com/cairndb/cairn"

// programs are the binaries of a release.
var programs = []string{"cairn", "cairn-postgres", "cairn-etcd"}

// release is what the files of all architectures have in common.
type release struct {
	version string
	commit  string
	date    time.Time         // of the commit; every file has it
	manuals tree              // man pages and completions
	scripts map[string]string // versions of the embedded npm packages
	out     string            // directory
}

// target is a release for one architecture.
type target struct {
	*release
	arch     string            // Go, Debian and OCI agree on amd64 and arm64
	binaries map[string][]byte // by program
	licences []byte            // of Cairn and all that is linked into it
}

func main() {
	out := flag.String("out", "out/release", "write the files to `DIR`, which must not exist")
	arches := flag.String("arch", "amd64,arm64", "build for the architectures in `LIST`")
	version := flag.String("version", "", "call the release `VERSION` (default: the version in the source)")
	flag.Parse()
	syscall.Umask(0o022)
	if err := build(*out, strings.Split(*arches, ","), *version); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

func build(out string, arches []string, version string) error {
	if err := errors.Join(os.MkdirAll(filepath.Dir(out), 0o755), os.Mkdir(out, 0o755)); err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "cairn-release-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)

	native := filepath.Join(work, runtime.GOARCH)
	if err := compile(native, runtime.GOARCH, version); err != nil {
		return err
	}
	r, err := describe(native, out)
	if err != nil {
		return err
	}
	for _, arch := range arches {
		dir := filepath.Join(work, arch)
		if dir != native {
			if err := compile(dir, arch, version); err != nil {
				return err
			}
		}
		if err := r.pack(dir, arch); err != nil {
			return fmt.Errorf("%s: %w", arch, err)
		}
	}
	return writeChecksums(out)
}

// compile builds the programs into dir. It differs from make build only in the linker's flags, so both share Go's cache.
func compile(dir, arch, version string) error {
	ldflags := "-s -w" // stack traces and profiles do not need the symbol table
	if version != "" {
		ldflags += " -X main.version=" + version
	}
	cmd := exec.Command("go", "build", "-trimpath", "-buildvcs=auto", "-ldflags", ldflags, "-o", dir+"/")
	for _, p := range programs {
		cmd.Args = append(cmd.Args, "./cmd/"+p)
	}
	cmd.Env = append(os.Environ(), "GOFLAGS=-mod=readonly", "CGO_ENABLED=0", "GOOS=linux", "GOARCH="+arch, "GOAMD64=v1", "GOARM64=v8.0")
	_, err := output(cmd)
	return err
}

// describe asks git, and the binaries in dir, about the release.
func describe(dir, out string) (*release, error) {
	head, err := output(exec.Command("git", "log", "-1", "--no-show-signature", "--format=%H %ct"))
	if err != nil {
		return nil, err
	}
	commit, date, _ := strings.Cut(strings.TrimSpace(head), " ")
	seconds, err := strconv.ParseInt(date, 10, 64)
	if err != nil {
		return nil, err
	}
	banner, err := output(exec.Command(filepath.Join(dir, "cairn"), "version"))
	if err != nil {
		return nil, err
	}
	r := &release{version: strings.TrimSuffix(strings.Fields(banner)[1], ","), commit: commit, date: time.Unix(seconds, 0).UTC(), out: out}
	if r.scripts, err = scripts(); err != nil {
		return nil, err
	}
	r.manuals, err = r.generateManuals(dir)
	return r, err
}

// pack writes all files of one architecture, from the binaries in dir.
func (r *release) pack(dir, arch string) (err error) {
	t := &target{release: r, arch: arch, binaries: map[string][]byte{}}
	for _, p := range programs {
		if t.binaries[p], err = os.ReadFile(filepath.Join(dir, p)); err != nil {
			return err
		}
	}
	if t.licences, err = t.collectLicences(); err != nil {
		return err
	}
	var g errgroup.Group
	for _, write := range []func() error{t.writeArchive, t.writeDebian, t.writeImage, t.writeSBOM} {
		g.Go(write)
	}
	return g.Wait()
}

// path returns the path of the target's file with an extension.
func (t *target) path(extension string) string {
	return filepath.Join(t.out, fmt.Sprintf("cairn_%s_%s.%s", t.version, t.arch, extension))
}

// files returns what the archive and the Debian package both have, relative to a prefix such as /usr.
func (t *target) files() tree {
	files := tree{"share/doc/cairn/copyright": {data: t.licences, mode: 0o644}}
	files.add("", t.manuals)
	for p, data := range t.binaries {
		files["bin/"+p] = file{data: data, mode: 0o755}
	}
	return files
}

func (t *target) writeArchive() error {
	files := tree{}
	files.add("cairn-"+t.version, t.files())
	archive, err := files.tar(t.date)
	if err != nil {
		return err
	}
	return os.WriteFile(t.path("tar.gz"), compress(archive), 0o644)
}

// writeChecksums writes and prints the checksums of all files in dir, for sha256sum --check.
func writeChecksums(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	var sums []byte
	for _, e := range entries {
		data, err := os.ReadFile(filepath.Join(dir, e.Name()))
		if err != nil {
			return err
		}
		sums = fmt.Appendf(sums, "%x  %s\n", sha256.Sum256(data), e.Name())
	}
	fmt.Print(string(sums))
	return os.WriteFile(filepath.Join(dir, "SHA256SUMS"), sums, 0o644)
}

// output runs a command and returns its standard output. An error includes its standard error.
func output(cmd *exec.Cmd) (string, error) {
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", cmd, err, &stderr)
	}
	return string(out), nil
}
