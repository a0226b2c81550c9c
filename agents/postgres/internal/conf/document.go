package conf

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// Documents
//
// Cairn rolls out a document with the keys of Settings, which is layered over the configuration file. The document's
// author administers the Cairn cluster, but need not have an account on the machines or in the database. So a document
// must not be able to run a program, name a file, or admit a client without credentials.

var (
	// machineParameter matches the parameters that name programs, files or addresses, or set the permissions of files.
	// Those of PL/Perl contain code, which the server runs without any restriction.
	machineParameter = regexp.MustCompile(
		`(command|library|file|filename|file_mode|dir|directory|_path)$|^plperl\.on_|` +
			`^(unix_socket_.*|listen_addresses|jit_provider|oauth_validator_libraries)$`)
	// installedLibraries matches a list of libraries without directories.
	installedLibraries = regexp.MustCompile(`^[\w, -]*$`)
	// hostName matches a name for a certificate, which may start with a wildcard.
	hostName = regexp.MustCompile(`^(\*\.)?[a-zA-Z0-9_][\w-]*(\.[a-zA-Z0-9_][\w-]*)*$`)
	// documentRule matches the rules of pg_hba.conf that a document may contain. Such a rule must require a password or
	// a certificate, or reject the client. It must not refer to another file.
	documentRule = regexp.MustCompile(
		`^(local|host\w*)([ \t]+[^\s\x00@#"\\=]+){2,4}[ \t]+(scram-sha-256|md5|cert|reject)` +
			`([ \t]+(clientcert|clientname|map)=[\w-]+)*$`)
)

// SizingAuto is the value of Document.Sizing that turns SizedParameters on.
const SizingAuto = "auto"

// Document has the keys of a document. Its tags describe them in the JSON Schema of declarations.
type Document struct {
	Parameters map[string]any `json:"parameters,omitempty" jsonschema:"Parameters of PostgreSQL, by name."`
	HBA        []string       `json:"pg_hba,omitempty" jsonschema:"Rules of pg_hba.conf."`
	TLS        TLSMode        `json:"tls,omitempty" jsonschema:"With on, Cairn issues and renews the certificates."`
	Names      []string       `json:"names,omitempty" jsonschema:"More host names and addresses for the certificates."`
	Sizing     string         `json:"sizing,omitempty" jsonschema:"With auto, the defaults suit the machine."`
	Initdb     Initdb         `json:"initdb,omitzero" jsonschema:"Options that are fixed when the group is created."`
}

// ParseDocument returns the settings of a document. Its errors quote no values, which may be secrets.
func ParseDocument(text []byte) (Settings, error) {
	s, problems := ReviewDocument(text)
	var errs []error
	for _, p := range problems {
		errs = append(errs, errors.New(strings.Join(append(p.Path[:min(1, len(p.Path))], p.Text), ": ")))
	}
	return s, errors.Join(errs...)
}

// ReviewDocument is like ParseDocument, but returns each problem with its place in the document.
func ReviewDocument(text []byte) (s Settings, problems []shard.Remark) {
	report := func(err error, path ...string) {
		if err != nil {
			problems = append(problems, shard.Remark{Path: path, Text: err.Error()})
		}
	}
	var keys map[string]json.RawMessage
	if len(text) > 0 && json.Unmarshal(text, &keys) != nil {
		report(errors.New("want a mapping of settings"))
	}
	var doc Document
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		report(doc.decodeKey(key, keys[key]), key)
	}
	s = Settings{HBA: doc.HBA, TLS: doc.TLS, Names: doc.Names, Sizing: doc.Sizing, Initdb: doc.Initdb}
	s.Parameters = map[string]string{}
	for _, key := range slices.Sorted(maps.Keys(doc.Parameters)) {
		name := strings.ToLower(key)
		s.Parameters[name] = fmt.Sprint(doc.Parameters[key])
		report(checkDocumentParameter(name, doc.Parameters[key]), "parameters", key)
	}
	for i, rule := range s.HBA {
		if !documentRule.MatchString(rule) {
			report(fmt.Errorf("rule %d is not a plain rule with scram-sha-256, md5, cert or reject: "+
				"put it in the agent's configuration file", i+1), "pg_hba")
		}
	}
	for i, name := range s.Names {
		if net.ParseIP(name) == nil && !hostName.MatchString(name) {
			report(fmt.Errorf("entry %d is neither a host name nor an IP address", i+1), "names")
		}
	}
	if s.Sizing != "" && s.Sizing != SizingAuto {
		report(errors.New("want auto, or null"), "sizing")
	}
	report(s.Initdb.validate(), "initdb")
	return s, problems
}

// decodeKey decodes one top-level key.
func (d *Document) decodeKey(key string, value json.RawMessage) error {
	field, ok := map[string]struct {
		into any
		want string
	}{
		"parameters": {&d.Parameters, "names with values"},
		"pg_hba":     {&d.HBA, "a list of rules"},
		"tls":        {&d.TLS, "on, or one of its steps: off, serve, verify"},
		"names":      {&d.Names, "a list of host names and IP addresses"},
		"sizing":     {&d.Sizing, "auto, or null"},
		"initdb":     {&d.Initdb, "the keys encoding, locale, locale_provider, icu_locale and wal_segment_size"},
	}[key]
	if !ok {
		return errors.New("unknown key (valid keys: parameters, pg_hba, tls, names, sizing, initdb)")
	}
	decoder := json.NewDecoder(bytes.NewReader(value))
	decoder.DisallowUnknownFields()
	decoder.UseNumber()
	if decoder.Decode(field.into) != nil {
		return errors.New("want " + field.want)
	}
	return nil
}

// checkDocumentParameter returns why a document must not set a parameter. The name is in lower case.
func checkDocumentParameter(name string, value any) error {
	switch value.(type) {
	case string, json.Number, bool:
	default:
		return fmt.Errorf("%s needs a string, a number or a boolean", name)
	}
	text := fmt.Sprint(value)
	if err := checkParameter(name, text); err != nil {
		return err
	}
	if IsMachineParameter(name) || strings.HasSuffix(name, "_libraries") && !installedLibraries.MatchString(text) {
		return fmt.Errorf("%s gives access to the machine: set it in the agent's configuration file", name)
	}
	return nil
}

// IsMachineParameter reports whether a parameter names programs, files or addresses. The name is in lower case.
func IsMachineParameter(name string) bool {
	return machineParameter.MatchString(name) && name != "search_path"
}

// Merged returns the file with the document layered over it: its parameters replace those of the same name, and its
// rules come first. All names are in lower case.
func (l Layers) Merged() *Settings {
	out := new(l.Document)
	out.Parameters, out.HBA = map[string]string{}, slices.Concat(l.Document.HBA, l.File.HBA)
	for _, layer := range []map[string]string{l.File.Parameters, l.Document.Parameters} {
		for name, value := range layer {
			out.Parameters[strings.ToLower(name)] = value
		}
	}
	return out
}
