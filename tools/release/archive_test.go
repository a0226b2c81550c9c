package main

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// TestArchiveMatchesSBOM compares the bill of materials and the licences with the binaries in the archive.
func TestArchiveMatchesSBOM(t *testing.T) {
	dir := sandbox(t)
	archive, _ := artifact(t, "current", "tar.gz")
	run(t, exec.Command("tar", "-xzf", archive, "--strip-components=1", "-C", dir))
	path, _ := artifact(t, "current", "cdx.json")
	f, err := os.Open(path)
	must(t, err)
	defer f.Close()
	var bom cdx.BOM
	must(t, cdx.NewBOMDecoder(f, cdx.BOMFileFormatJSON).Decode(&bom))
	licences, err := os.ReadFile(dir + "/share/doc/cairn/copyright")
	must(t, err)

	for _, p := range programs {
		binary, err := os.ReadFile(dir + "/bin/" + p)
		must(t, err)
		sum := fmt.Sprintf("%x", sha256.Sum256(binary))
		if !slices.ContainsFunc(*bom.Components, func(c cdx.Component) bool { return c.Name == p && (*c.Hashes)[0].Value == sum }) {
			t.Errorf("the SBOM lacks %s with the hash %s", p, sum)
		}
		info := run(t, exec.Command("go", "version", "-m", dir+"/bin/"+p))
		if !strings.Contains(info, "CGO_ENABLED=0") || !strings.Contains(info, "\tdep\t") {
			t.Errorf("%s is not static, or has no modules:\n%s", p, info)
		}
		for line := range strings.Lines(info) {
			if dep := strings.Fields(line); dep[0] == "dep" {
				if !slices.ContainsFunc(*bom.Components, func(c cdx.Component) bool { return c.Name == dep[1] && c.Version == dep[2] }) {
					t.Errorf("the SBOM lacks %s %s of %s", dep[1], dep[2], p)
				}
				if !strings.Contains(string(licences), "==== "+dep[1]+" ") {
					t.Errorf("the licence of %s is missing", dep[1])
				}
			}
		}
	}
}
