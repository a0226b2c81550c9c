package main

import (
	"bytes"
	"crypto/sha256"
	"debug/buildinfo"
	"encoding/json"
	"errors"
	"fmt"
	"io"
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

const ownModule = "github.com/cairndb/cairn"

// licenceFile matches the files of a module that we may have to distribute along with its code.
var licenceFile = regexp.MustCompile(`(?i)^(licen[cs]e|copying|notice)(\.md|\.txt|-.*)?$`)

// escapeURL escapes the characters of names and versions that have a meaning in a package URL.
var escapeURL = strings.NewReplacer("+", "%2B", "@", "%40").Replace

// linkedModules returns the version of each module in a binary, by the path of the module.
func linkedModules(binary []byte) (map[string]string, error) {
	info, err := buildinfo.Read(bytes.NewReader(binary))
	if err != nil {
		return nil, err
	}
	versions := map[string]string{standardLibrary: strings.TrimPrefix(info.GoVersion, "go")}
	for _, m := range info.Deps {
		if m.Path != ownModule { // cairn-kube requires it
			versions[m.Path] = m.Version
		}
	}
	return versions, nil
}

// embeddedNPMPackages returns the version of each npm package in the web pages that cairn embeds, by its name.
func embeddedNPMPackages() (map[string]string, error) {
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

// writeSBOM writes a bill of materials in the CycloneDX format. It lists the programs, and the libraries in each.
func (t *target) writeSBOM(w io.Writer) error {
	components := map[string]cdx.Component{}
	dependencies := []cdx.Dependency{{Ref: "release", Dependencies: &t.programs}}
	for _, program := range t.programs {
		modules, err := linkedModules(t.binaries[program])
		if err != nil {
			return err
		}
		libraries := libraryComponents("golang", modules)
		if program == "cairn" {
			maps.Copy(libraries, libraryComponents("npm", t.npmPackages))
		}
		maps.Copy(components, libraries)
		references := slices.Sorted(maps.Keys(libraries))
		dependencies = append(dependencies, cdx.Dependency{Ref: program, Dependencies: &references})
		components[program] = t.ownComponent(program, cdx.ComponentTypeApplication, t.binaries[program])
	}
	for installed, module := range t.modules {
		name := filepath.Base(installed)
		components[name] = t.ownComponent(name, cdx.ComponentTypeLibrary, module.Data)
	}
	bom := cdx.NewBOM()
	bom.Metadata = &cdx.Metadata{Timestamp: t.date.Format(time.RFC3339), Component: &cdx.Component{
		BOMRef:   "release",
		Type:     cdx.ComponentTypeApplication,
		Name:     "Cairn",
		Version:  t.version,
		Licenses: &cdx.Licenses{{Expression: "Apache-2.0"}},
	}}
	byReference := func(a, b cdx.Component) int { return strings.Compare(a.BOMRef, b.BOMRef) }
	bom.Components = new(slices.SortedFunc(maps.Values(components), byReference))
	bom.Dependencies = &dependencies
	return cdx.NewBOMEncoder(w, cdx.BOMFileFormatJSON).SetPretty(true).EncodeVersion(bom, cdx.SpecVersion1_6)
}

// ownComponent describes one of Cairn's own files.
func (t *target) ownComponent(name string, kind cdx.ComponentType, content []byte) cdx.Component {
	return cdx.Component{
		BOMRef:  name,
		Type:    kind,
		Name:    name,
		Version: t.version,
		Hashes:  &[]cdx.Hash{{Algorithm: cdx.HashAlgoSHA256, Value: fmt.Sprintf("%x", sha256.Sum256(content))}},
	}
}

// libraryComponents returns a component for each library of an ecosystem, by its package URL.
func libraryComponents(ecosystem string, versions map[string]string) map[string]cdx.Component {
	components := map[string]cdx.Component{}
	for name, version := range versions {
		url := "pkg:" + ecosystem + "/" + escapeURL(name) + "@" + escapeURL(version)
		components[url] = cdx.Component{
			BOMRef:     url,
			Type:       cdx.ComponentTypeLibrary,
			Name:       name,
			Version:    version,
			PackageURL: url,
		}
	}
	return components
}

// collectLicences returns Cairn's licence, followed by those of all libraries. A library without one is an error.
func (t *target) collectLicences() ([]byte, error) {
	dirs := map[string]string{} // by the path and the version of a module
	for program, binary := range t.binaries {
		linked, err := linkedModules(binary)
		if err != nil {
			return nil, err
		}
		// Some distributions remove the licence from GOROOT. The linked modules of golang.org/x have the same text.
		delete(linked, standardLibrary)
		list := exec.Command("go", "list", "-m", "-f", "{{.Path}} {{.Version}}\t{{.Dir}}")
		list.Args, list.Dir = slices.AppendSeq(list.Args, maps.Keys(linked)), sourceDir(program)
		listed, err := output(list)
		if err != nil {
			return nil, err
		}
		for line := range strings.Lines(listed) {
			module, dir, _ := strings.Cut(strings.TrimSpace(line), "\t")
			dirs[module] = dir
		}
	}
	all, err := os.ReadFile("LICENSE")
	if err != nil {
		return nil, err
	}
	all = append(all, "\nCairn's programs contain the following libraries, and Go's standard library, "+
		"which has the licence of golang.org/x/sys.\n"...)
	for _, module := range slices.Sorted(maps.Keys(dirs)) {
		dir := dirs[module]
		entries, err := os.ReadDir(dir)
		if err != nil {
			return nil, err
		}
		entries = slices.DeleteFunc(entries, func(e os.DirEntry) bool { return !licenceFile.MatchString(e.Name()) })
		if len(entries) == 0 {
			return nil, fmt.Errorf("module %s has no licence file in %s", module, dir)
		}
		for _, e := range entries {
			text, err := os.ReadFile(filepath.Join(dir, e.Name()))
			if err != nil {
				return nil, err
			}
			all = fmt.Appendf(all, "\n==== %s: %s\n\n%s", module, e.Name(), text)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(t.npmPackages)) {
		text, err := os.ReadFile("tools/release/licences/" + name + ".txt")
		if err != nil {
			return nil, fmt.Errorf("%w: copy the licence of the npm package there", err)
		}
		all = fmt.Appendf(all, "\n==== %s %s\n\n%s", name, t.npmPackages[name], text)
	}
	return all, nil
}
