package cairn_test

import (
	"flag"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

var rewrite = flag.Bool("rewrite", false, "rewrite "+linkedFile)

// linkedFile shows a reviewer what a change adds to every program that embeds Cairn. It omits the standard library,
// whose packages differ between releases of Go.
const linkedFile = "testdata/linked-packages.txt"

func TestLinkedPackagesAreListed(t *testing.T) {
	linked := linkedPackages(t, "-f", "{{if not .Standard}}{{.ImportPath}}{{end}}")
	if *rewrite {
		if err := os.WriteFile(linkedFile, []byte(strings.Join(linked, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile(linkedFile)
	if err != nil {
		t.Fatal(err)
	}
	if listed := strings.Fields(string(text)); !slices.Equal(linked, listed) {
		t.Errorf("%s is out of date\nnewly linked: %v\nno longer linked: %v\n"+
			"if that is intended, run: go test . -run %s -rewrite",
			linkedFile, without(linked, listed), without(listed, linked), t.Name())
	}
}

func TestTemplatesAreNotLinked(t *testing.T) {
	if slices.Contains(linkedPackages(t, "-tags", "grpcnotrace"), "text/template") {
		t.Error("package cairn depends on text/template or html/template, which keep the linker from removing " +
			"unused methods: see docs/dependencies.md")
	}
}

// linkedPackages returns package cairn and its dependencies on linux/amd64, sorted. The flags are those of go list.
func linkedPackages(t *testing.T, flags ...string) []string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", append([]string{"list", "-deps"}, flags...)...)
	cmd.Env = append(os.Environ(), "GOOS=linux", "GOARCH=amd64", "CGO_ENABLED=0")
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v", cmd, err)
	}
	return slices.Sorted(strings.FieldsSeq(string(out)))
}

func without(all, excluded []string) []string {
	return slices.DeleteFunc(slices.Clone(all), func(name string) bool { return slices.Contains(excluded, name) })
}
