package conf

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// Documents
//
// Cairn rolls out a document with the keys of Settings, which is layered over the configuration file. The document's
// author administers the Cairn cluster, but need not have an account on the machines or in the database. So a document
// must not be able to run a program, name a file, or admit a client without credentials.

var (
	// machineParameter matches the parameters that name programs, files or addresses, or set the permissions of files.
	machineParameter = regexp.MustCompile(
		`(command|library|file|filename|file_mode|[_.]dir|directory|_path)$|` +
			`^(unix_socket_.*|listen_addresses|jit_provider|oauth_validator_libraries)$`)
	// installedLibraries matches a list of libraries without directories.
	installedLibraries = regexp.MustCompile(`^[\w, -]*$`)
	// documentRule matches the rules of pg_hba.conf that a document may contain. Such a rule must require a password or
	// a certificate, or reject the client. It must not refer to another file.
	documentRule = regexp.MustCompile(
		`^(local|host\w*)([ \t]+[^\s\x00@#"\\=]+){2,4}[ \t]+(scram-sha-256|md5|cert|reject)` +
			`([ \t]+(clientcert|clientname|map)=[\w-]+)*$`)
)

// ParseDocument returns the settings of a document. Its errors quote no values, which may be secrets.
func ParseDocument(text []byte) (s Settings, err error) {
	var doc struct {
		Parameters map[string]any `json:"parameters"`
		HBA        []string       `json:"pg_hba"`
	}
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	d.UseNumber()
	if err := d.Decode(&doc); err != nil && len(text) > 0 {
		return s, fmt.Errorf("want the keys parameters (names with values) and pg_hba (a list of rules): %w", err)
	}
	s = Settings{Parameters: map[string]string{}, HBA: doc.HBA}
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(doc.Parameters)) {
		name, value := strings.ToLower(key), doc.Parameters[key]
		switch value.(type) {
		case string, json.Number, bool:
			s.Parameters[name] = fmt.Sprint(value)
		default:
			errs = append(errs, fmt.Errorf("parameters: %s needs a string, a number or a boolean", name))
		}
		if IsMachineParameter(name) ||
			strings.HasSuffix(name, "_libraries") && !installedLibraries.MatchString(s.Parameters[name]) {
			errs = append(errs,
				fmt.Errorf("parameters: %s gives access to the machine: set it in the agent's configuration file",
					name))
		}
	}
	for i, rule := range s.HBA {
		if !documentRule.MatchString(rule) {
			errs = append(errs, fmt.Errorf("pg_hba: rule %d is not a plain rule with scram-sha-256, md5, "+
				"cert or reject: put it in the agent's configuration file", i+1))
		}
	}
	return s, cmp.Or(s.Validate(), errors.Join(errs...))
}

// IsMachineParameter reports whether a parameter names programs, files or addresses. The name is in lower case.
func IsMachineParameter(name string) bool {
	return machineParameter.MatchString(name) && name != "search_path"
}

// Merged returns the file with the document layered over it: its parameters replace those of the same name, and its
// rules come first. All names are in lower case.
func (l Layers) Merged() *Settings {
	out := &Settings{Parameters: map[string]string{}, HBA: slices.Concat(l.Document.HBA, l.File.HBA)}
	for _, layer := range []map[string]string{l.File.Parameters, l.Document.Parameters} {
		for name, value := range layer {
			out.Parameters[strings.ToLower(name)] = value
		}
	}
	return out
}
