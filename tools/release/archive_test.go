package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// TestArchivesMatchSBOMs compares the bill of materials and the licences with the binaries in each archive.
func TestArchivesMatchSBOMs(t *testing.T) {
	linuxPrograms := []string{"cairn", "cairn-postgres", "cairn-valkey", "cairn-etcd", "cairn-kube"}
	for _, c := range []struct {
		os, platform, extension, unpack string
		executables                     []string
	}{
		{"linux", runtime.GOARCH, ".tar.gz", "tar -xzf", linuxPrograms},
		{"darwin", "darwin_arm64", ".tar.gz", "tar -xzf", []string{"cairn"}},
		{"windows", "windows_amd64", ".zip", "unzip", []string{"cairn.exe"}},
	} {
		t.Run(c.os, func(t *testing.T) {
			dir := sandbox(t)
			_, version := artifact(t, "current", "deb")
			archive, _ := artifact(t, "current", version+"_"+c.platform+c.extension)
			run(t, exec.Command("sh", "-ec", `cd "$0"; `+c.unpack+` "$1"`, dir, archive))
			root := dir + "/cairn-" + version

			var bom cdx.BOM
			must(t, json.Unmarshal(readFile(t, strings.TrimSuffix(archive, c.extension)+".cdx.json"), &bom))
			licences := string(readFile(t, root+"/share/doc/cairn/copyright"))
			for _, executable := range c.executables {
				checkBinary(t, root+"/bin/"+executable, c.os, bom, licences)
			}
		})
	}
}

func checkBinary(t *testing.T, path, goos string, bom cdx.BOM, licences string) {
	components := map[string]cdx.Component{}
	for _, c := range *bom.Components {
		components[c.Name] = c
	}
	program := strings.TrimSuffix(filepath.Base(path), ".exe")
	hash := fmt.Sprintf("%x", sha256.Sum256(readFile(t, path)))
	if hashes := components[program].Hashes; hashes == nil || (*hashes)[0].Value != hash {
		t.Errorf("the SBOM lacks %s with the hash %s", program, hash)
	}
	info := run(t, exec.Command("go", "version", "-m", path))
	for _, want := range []string{"GOOS=" + goos, "CGO_ENABLED=0", "\tdep\t"} {
		if !strings.Contains(info, want) {
			t.Errorf("the build information of %s lacks %q:\n%s", program, want, info)
		}
	}
	for line := range strings.Lines(info) {
		if fields := strings.Fields(line); len(fields) > 2 && fields[0] == "dep" && fields[1] != ownModule {
			module, version := fields[1], fields[2]
			if components[module].Version != version {
				t.Errorf("the SBOM lacks %s %s of %s", module, version, program)
			}
			if !strings.Contains(licences, "==== "+module+" ") {
				t.Errorf("the licence of %s is missing", module)
			}
		}
	}
}

func readFile(t *testing.T, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	must(t, err)
	return data
}
