package main

import (
	"bytes"
	"crypto/sha256"
	"debug/buildinfo"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// standardLibrary is the name of Go's own code in databases of vulnerabilities.
const standardLibrary = "stdlib"

// licenceFile matches the files that a module's licence may require in every copy.
var licenceFile = regexp.MustCompile(`(?i)^(licen[cs]e|copying|notice)(\.md|\.txt|-.*)?$`)

// escapeURL escapes the characters of names and versions that have a meaning in a package URL.
var escapeURL = strings.NewReplacer("+", "%2B", "@", "%40").Replace

// modules returns the versions of the modules that the linker has put into a binary, by their paths.
func modules(binary []byte) (map[string]string, error) {
	info, err := buildinfo.Read(bytes.NewReader(binary))
	if err != nil {
		return nil, err
	}
	versions := map[string]string{standardLibrary: strings.TrimPrefix(info.GoVersion, "go")}
	for _, m := range info.Deps {
		versions[m.Path] = m.Version
	}
	return versions, nil
}

// scripts returns the versions of the npm packages in the web pages that cairn embeds, by their names.
func scripts() (map[string]string, error) {
	var manifest struct{ Dependencies map[string]string } // each file adds to it
	files, _ := filepath.Glob("node/*/web/package.json")  // the pattern is valid
	for _, name := range files {
		data, err := os.ReadFile(name)
		if err := errors.Join(err, json.Unmarshal(data, &manifest)); err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
	}
	return manifest.Dependencies, nil
}

// writeSBOM writes a bill of materials in the format CycloneDX: the programs, and the libraries in each.
func (t *target) writeSBOM() error {
	components := map[string]cdx.Component{}
	dependencies := []cdx.Dependency{{Ref: "release", Dependencies: &programs}}
	for _, p := range programs {
		versions, err := modules(t.binaries[p])
		if err != nil {
			return err
		}
		components[p] = cdx.Component{
			BOMRef: p, Type: cdx.ComponentTypeApplication, Name: p, Version: t.version,
			Hashes: &[]cdx.Hash{{Algorithm: cdx.HashAlgoSHA256, Value: fmt.Sprintf("%x", sha256.Sum256(t.binaries[p]))}},
		}
		var linked []string
		link := func(registry string, versions map[string]string) {
			for _, name := range slices.Sorted(maps.Keys(versions)) {
				url := "pkg:" + registry + "/" + escapeURL(name) + "@" + escapeURL(versions[name])
				components[url] = cdx.Component{BOMRef: url, Type: cdx.ComponentTypeLibrary, Name: name, Version: versions[name], PackageURL: url}
				linked = append(linked, url)
			}
		}
		if link("golang", versions); p == "cairn" {
			link("npm", t.scripts)
		}
		dependencies = append(dependencies, cdx.Dependency{Ref: p, Dependencies: &linked})
	}
	bom := cdx.NewBOM()
	bom.Metadata = &cdx.Metadata{Timestamp: t.date.Format(time.RFC3339), Component: &cdx.Component{
		BOMRef: "release", Type: cdx.ComponentTypeApplication, Name: "Cairn", Version: t.version, Licenses: &cdx.Licenses{{Expression: "Apache-2.0"}},
	}}
	bom.Components = new(slices.SortedFunc(maps.Values(components), func(a, b cdx.Component) int { return strings.Compare(a.BOMRef, b.BOMRef) }))
	bom.Dependencies = &dependencies
	var b bytes.Buffer
	if err := cdx.NewBOMEncoder(&b, cdx.BOMFileFormatJSON).SetPretty(true).EncodeVersion(bom, cdx.SpecVersion1_6); err != nil {
		return err
	}
	return os.WriteFile(t.path("cdx.json"), b.Bytes(), 0o644)
}

// collectLicences returns Cairn's licence, followed by those of all libraries. A library without one is an error.
func (t *target) collectLicences() ([]byte, error) {
	versions := map[string]string{}
	for _, binary := range t.binaries {
		linked, err := modules(binary)
		if err != nil {
			return nil, err
		}
		maps.Copy(versions, linked)
	}
	// Some distributions remove the licence from GOROOT. The Go project uses the same text for golang.org/x, which is linked too.
	delete(versions, standardLibrary)
	paths := slices.Sorted(maps.Keys(versions))
	dirs, err := output(exec.Command("go", append([]string{"list", "-m", "-f", "{{.Dir}}"}, paths...)...))
	if err != nil {
		return nil, err
	}
	all, err := os.ReadFile("LICENSE")
	if err != nil {
		return nil, err
	}
	all = append(all, "\nCairn's programs contain the following libraries, and Go's standard library, which has the licence of golang.org/x/sys.\n"...)
	for i, dir := range strings.Split(strings.TrimSpace(dirs), "\n") {
		entries, err := os.ReadDir(dir)
		if err != nil {
			return nil, err
		}
		entries = slices.DeleteFunc(entries, func(e os.DirEntry) bool { return !licenceFile.MatchString(e.Name()) })
		if len(entries) == 0 {
			return nil, fmt.Errorf("module %s has no licence file in %s", paths[i], dir)
		}
		for _, e := range entries {
			text, err := os.ReadFile(filepath.Join(dir, e.Name()))
			if err != nil {
				return nil, err
			}
			all = fmt.Appendf(all, "\n==== %s %s: %s\n\n%s", paths[i], versions[paths[i]], e.Name(), text)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(t.scripts)) {
		text, err := os.ReadFile("tools/release/licences/" + name + ".txt")
		if err != nil {
			return nil, fmt.Errorf("%w: copy the licence of the npm package there", err)
		}
		all = fmt.Appendf(all, "\n==== %s %s\n\n%s", name, t.scripts[name], text)
	}
	return all, nil
}
