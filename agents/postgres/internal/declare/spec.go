// Package declare carries out "cairn apply" for PostgreSQL. review.go checks a declaration against the machine. The
// other files are about roles and databases: spec.go parses them, catalog.go reads the present ones, plan.go decides
// what to change, and objects.go changes it.
//
// The author of a declaration must not gain a shell on the machine. So there is no field for SQL, and no declaration
// changes or grants a privileged role: one that is, or can become, a superuser, or that can use the server's files.
package declare

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/cairndb/cairn/agents/postgres/internal/drill"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
)

// Spec is the section "objects" of a declaration.
type Spec struct {
	Roles     map[string]Role     `json:"roles,omitempty"`
	Databases map[string]Database `json:"databases,omitempty"`
}

// Role is a role of PostgreSQL. A nil field stays as it is.
type Role struct {
	Absent          bool      `json:"absent,omitempty" jsonschema:"Drop the role."`
	Password        *string   `json:"password,omitempty" jsonschema:"${secret:NAME}. It lets the role log in."`
	MemberOf        *[]string `json:"member_of,omitempty" jsonschema:"All roles that this role is a member of."`
	ConnectionLimit *int32    `json:"connection_limit,omitempty" jsonschema:"The default is no limit."`
	CreateDB        *bool     `json:"createdb,omitempty" jsonschema:"The role may create databases."`
	Replication     *bool     `json:"replication,omitempty" jsonschema:"The role may stream the WAL."`
}

// Database is a database of PostgreSQL. An empty field stays as it is.
type Database struct {
	Absent     bool        `json:"absent,omitempty" jsonschema:"Drop the database. That needs --yes-delete-all-of."`
	Owner      string      `json:"owner,omitempty" jsonschema:"A role. The default is the superuser."`
	Encoding   string      `json:"encoding,omitempty" jsonschema:"It is fixed when the database is created."`
	Extensions []Extension `json:"extensions,omitempty" jsonschema:"An extension that is not listed stays."`
}

// Extension is an extension in a database. Its short form is only the name.
type Extension struct {
	Name   string `json:"name"`
	Absent bool   `json:"absent,omitempty" jsonschema:"Drop the extension."`
}

// roleDefaults are the values to which null resets the keys of a role.
var roleDefaults = map[string]string{
	"absent": "false", "password": `""`, "member_of": "[]", "connection_limit": "-1", "createdb": "false",
	"replication": "false",
}

// serverRoles are predefined, and can read files, write files or run programs on the machine. pg_write_all_data can
// write to pg_authid through the view pg_group, and so give one of the others a name that a declaration may grant.
var serverRoles = []string{
	"pg_read_server_files", "pg_write_server_files", "pg_execute_server_program", "pg_write_all_data",
}

var (
	secretReference = regexp.MustCompile(`^\$\{secret:([\w.-]+)\}$`)
	plainName       = regexp.MustCompile(`^\w[\w-]*$`) // of an extension or an encoding
)

// UnmarshalJSON implements json.Unmarshaler.
func (e *Extension) UnmarshalJSON(text []byte) error {
	if json.Unmarshal(text, &e.Name) == nil {
		return nil
	}
	type long Extension
	return decodeStrictly(text, (*long)(e))
}

// MarshalJSON implements json.Marshaler. It writes the short form, so the extension must not be absent.
func (e Extension) MarshalJSON() ([]byte, error) { return json.Marshal(e.Name) }

// problems collects the reasons to refuse a declaration. No text quotes a value, which may be a password.
type problems []shard.Remark

func (p *problems) add(path []string, format string, args ...any) {
	*p = append(*p, shard.Remark{Path: path, Text: fmt.Sprintf(format, args...)})
}

func objectPath(keys ...string) []string { return append([]string{"objects"}, keys...) }

// parseSpec parses objects, and makes the checks that need no database. superuser is the name of the first role.
func parseSpec(o shard.Objects, superuser string) (spec Spec, found problems) {
	var sections map[string]map[string]map[string]json.RawMessage
	if len(o.Spec) > 0 && json.Unmarshal(o.Spec, &sections) != nil {
		found.add(objectPath(), "want roles and databases, each a mapping from names to mappings")
		return spec, found
	}
	spec = Spec{Roles: map[string]Role{}, Databases: map[string]Database{}}
	for _, section := range sortedKeys(sections) {
		if section != "roles" && section != "databases" {
			found.add(objectPath(section), "unknown key (valid keys: roles, databases)")
			continue
		}
		for _, name := range sortedKeys(sections[section]) {
			path, fields := objectPath(section, name), sections[section][name]
			if !isName(name) {
				found.add(path, "want a name of 1 to %d bytes, other than %s", maxNameBytes, drill.Name)
			} else if section == "roles" {
				spec.Roles[name] = decodeFields[Role](path, fields, roleDefaults, &found)
				checkRole(name, spec.Roles[name], o.Secrets, superuser, &found)
			} else {
				spec.Databases[name] = decodeFields[Database](path, fields, nil /* defaults */, &found)
				checkDatabase(name, spec.Databases[name], &found)
			}
		}
	}
	return spec, found
}

// decodeFields decodes the fields one by one, so that each problem has the place of its key.
func decodeFields[T any](
	path []string, fields map[string]json.RawMessage, defaults map[string]string, found *problems,
) (object T) {
	for _, key := range sortedKeys(fields) {
		value := fields[key]
		if string(value) == "null" && defaults[key] != "" {
			value = json.RawMessage(defaults[key])
		}
		single, _ := json.Marshal(map[string]json.RawMessage{key: value}) // the value came from JSON
		err := decodeStrictly(single, &object)
		if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
			found.add(append(slices.Clip(path), key), "want a value of type %s", wrong.Type)
		} else if err != nil {
			found.add(append(slices.Clip(path), key), "unknown key")
		}
	}
	return object
}

func checkRole(name string, r Role, secrets map[string]string, superuser string, found *problems) {
	isPrivileged := func(role string) bool {
		return role == superuser || role == server.AgentRole || slices.Contains(serverRoles, role)
	}
	if isPrivileged(name) || strings.HasPrefix(name, "pg_") || name == "public" || name == "none" {
		found.add(objectPath("roles", name), "this role is privileged or reserved")
	}
	if r.Password != nil && *r.Password != "" {
		if _, err := resolvePassword(*r.Password, secrets); err != nil {
			found.add(objectPath("roles", name, "password"), "%v", err)
		}
	}
	if r.ConnectionLimit != nil && *r.ConnectionLimit < -1 {
		found.add(objectPath("roles", name, "connection_limit"), "want a number of connections, or null for no limit")
	}
	if r.MemberOf != nil && slices.ContainsFunc(*r.MemberOf, isPrivileged) {
		found.add(objectPath("roles", name, "member_of"), "a declaration cannot grant a privileged role")
	}
}

func checkDatabase(name string, d Database, found *problems) {
	path := objectPath("databases", name)
	switch {
	case name == "template0" || name == "template1":
		found.add(path, "a declaration cannot change a template")
	case name == "postgres" && (d.Absent || d.Owner != ""): // its owner could lay traps for the superuser
		found.add(path, "this database can only have extensions")
	case d.Encoding != "" && !plainName.MatchString(d.Encoding):
		found.add(append(path, "encoding"), "want the name of an encoding, such as UTF8")
	case slices.ContainsFunc(d.Extensions, func(e Extension) bool { return !plainName.MatchString(e.Name) }):
		found.add(append(path, "extensions"), "want the names of installed extensions")
	}
}

// resolvePassword returns the secret that a password refers to. It accepts only ASCII, for which SCRAM needs no
// normalization.
func resolvePassword(reference string, secrets map[string]string) (string, error) {
	match := secretReference.FindStringSubmatch(reference)
	if match == nil {
		return "", errors.New("want ${secret:NAME}, because a declaration must not contain a password")
	}
	password, ok := secrets[match[1]]
	if !ok {
		return "", fmt.Errorf("the secret %s does not exist: create it with cairn secret set", match[1])
	}
	if password == "" || strings.ContainsFunc(password, func(r rune) bool { return r < ' ' || r > '~' }) {
		return "", fmt.Errorf("the secret %s is not one line of printable ASCII", match[1])
	}
	return password, nil
}

// isName reports whether PostgreSQL would store a name without truncating it, and the name is not reserved.
func isName(name string) bool {
	return name != "" && name != drill.Name && len(name) <= maxNameBytes &&
		!strings.ContainsFunc(name, unicode.IsControl)
}

func decodeStrictly(text []byte, into any) error {
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	return d.Decode(into)
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
