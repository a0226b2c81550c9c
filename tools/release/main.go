// Command release builds the files of a release. Every platform gets an archive and a software bill of materials
// (SBOM). Linux also gets a Debian package, an RPM package and a container image. Run it with make release.
//
// The files are reproducible: they depend only on the commit, and on the versions of Go, gcc and PostgreSQL's headers.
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
	"strings"
	"syscall"
	"time"
)

// release holds what all platforms have in common.
type release struct {
	version     string
	commit      string
	date        time.Time         // the time of the commit, which becomes the time of every file
	manuals     tree              // man pages and shell completions
	npmPackages map[string]string // the version of each npm package that the console embeds
	outDir      string
}

func main() {
	outDir := flag.String("out", "out/release", "write the files to `DIR`, which must not exist")
	platforms := flag.String("arch", "amd64,arm64,darwin/arm64,windows/amd64",
		"build for each [OS/]ARCH in `LIST`; the default OS is linux")
	version := flag.String("version", "", "call the release `VERSION` (default: the version in the source)")
	flag.Parse()
	syscall.Umask(0o022) // nfpm copies the modes of our temporary files into the packages
	if err := build(*outDir, strings.Split(*platforms, ","), *version); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

func build(outDir string, platforms []string, version string) error {
	if err := errors.Join(os.MkdirAll(filepath.Dir(outDir), 0o755), os.Mkdir(outDir, 0o755)); err != nil {
		return err
	}
	workDir, err := os.MkdirTemp("", "cairn-release-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(workDir)

	// The version and the manuals come from binaries that run on this machine.
	native := newTarget(runtime.GOARCH, workDir)
	if err := native.compile(version); err != nil {
		return err
	}
	r := &release{outDir: outDir}
	if err := r.describe(native.dir); err != nil {
		return err
	}
	for _, platform := range platforms {
		t := newTarget(platform, workDir)
		if err := t.compile(version); err != nil {
			return err
		}
		if err := t.compileModules(native.dir); err != nil {
			return err
		}
		if err := t.pack(r); err != nil {
			return fmt.Errorf("%s: %w", platform, err)
		}
	}
	if err := r.writeMetapackages(); err != nil {
		return err
	}
	return writeChecksums(outDir)
}

// describe fills in the release from the repository and from the binaries in binDir.
func (r *release) describe(binDir string) error {
	head, err := output(exec.Command("git", "log", "-1", "--no-show-signature", "--format=%H %ct"))
	if err != nil {
		return err
	}
	var seconds int64
	if _, err := fmt.Sscan(head, &r.commit, &seconds); err != nil {
		return err
	}
	r.date = time.Unix(seconds, 0).UTC()

	banner, err := output(exec.Command(filepath.Join(binDir, "cairn"), "version"))
	if err != nil {
		return err
	}
	r.version = strings.TrimSuffix(strings.Fields(banner)[1], ",")

	r.npmPackages, err = embeddedNPMPackages()
	if err != nil {
		return err
	}
	r.manuals, err = r.generateManuals(binDir)
	return err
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
