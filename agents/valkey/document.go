package valkey

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// Document has the settings that Cairn rolls out to a group. Its tags describe them in the JSON Schema of declarations.
//
// The author of a document administers the Cairn cluster, but need not have an account on the machines. So a document
// must not be able to run a program, or to name a file.
type Document struct {
	Cluster bool `json:"cluster,omitempty" jsonschema:"Divides the keys among the shards, for cluster clients."`

	Parameters map[string]any  `json:"parameters,omitempty" jsonschema:"Settings of valkey.conf, by name."`
	Users      map[string]User `json:"users,omitempty" jsonschema:"The users of applications, by name."`
	TLS        TLSMode         `json:"tls,omitempty" jsonschema:"With on, Cairn issues and renews the certificates."`
	Names      []string        `json:"names,omitempty" jsonschema:"More host names and addresses for the certificates."`

	AgentPassword string `json:"agent_password,omitempty" jsonschema:"The password of the agents and the replicas."`
	Diverged      string `json:"diverged,omitempty" jsonschema:"With discard, a former primary saves no snapshot."`
}

// User is a user of applications.
type User struct {
	Password string `json:"password,omitempty" jsonschema:"A reference to a secret."`
	// PreviousPassword is also accepted, so that applications can change to Password one at a time.
	PreviousPassword string `json:"previous_password,omitempty" jsonschema:"A second password that is also accepted."`
	NoPassword       bool   `json:"no_password,omitempty" jsonschema:"Admits every client that can reach the server."`
	Rules            string `json:"rules,omitempty" jsonschema:"ACL rules. The default is all keys and commands."`
}

// TLSMode selects TLS or plain text for the servers. A port serves either TLS or plain text, so a group passes through
// all modes, in either direction, and any two neighbours can run side by side.
type TLSMode string

// The modes, in their order.
const (
	TLSOff     TLSMode = "off"
	TLSPrepare TLSMode = "prepare" // the servers use plain text, and the replicas accept both kinds of primary
	TLSServe   TLSMode = "serve"   // the servers use TLS, and the replicas accept both kinds of primary
	TLSOn      TLSMode = "on"
)

var tlsModes = []TLSMode{TLSOff, TLSPrepare, TLSServe, TLSOn}

const (
	divergedKeep    = "keep"
	divergedDiscard = "discard"
)

var (
	simpleName = regexp.MustCompile(`^[\w.:@-]+$`)
	printable  = regexp.MustCompile(`^[ -~]*$`)
	// agentParameter matches the parameters on which fencing, replication or the agent's access depends. It includes
	// their aliases.
	agentParameter = regexp.MustCompile(`^(port|unixsocket.*|rdma-.*|cluster-.*|dual-channel-.*|import-mode|` +
		`tls-(port|replication|auth-clients.*|(client-)?(cert|key)-file.*|ca-cert-.*)|` +
		`dir|dbfilename|append(dir|file)name|rdb-del-sync-files|daemonize|supervised|pidfile|logfile|` +
		`include|loadmodule|rename-command|user|aclfile|requirepass|protected-mode|shutdown-on-sig.*|` +
		`(replica|slave)of|(primary|master)(user|auth)|repl-(backlog-ttl|diskless-load)|` +
		`(replica|slave)-(serve-stale-data|read-only|announce-(ip|port)|announced|priority))$`)
	// machineParameter matches the parameters that only the agent's file may set. The settings of modules have a dot.
	machineParameter = regexp.MustCompile(`^(bind.*|enable-.*|syslog-.*|debug-.*|.*(file|path|dir))$`)
	// accessRule matches the ACL rules that name commands, keys, channels or databases. It excludes passwords, and
	// selectors, which could allow the commands that the agent denies.
	accessRule = regexp.MustCompile(`^([-+~&%][!#-&(-\[\]-~]+|all(keys|channels|commands|dbs)|nocommands|db=[\d,]+)$`)
)

// UnmarshalJSON implements json.Unmarshaler. Some parsers of YAML turn on and off into booleans.
func (m *TLSMode) UnmarshalJSON(text []byte) error {
	word := strings.NewReplacer(`"`, "", "true", "on", "false", "off", "null", "off").Replace(string(text))
	if !slices.Contains(tlsModes, TLSMode(word)) {
		return errors.New("unknown mode")
	}
	*m = TLSMode(word)
	return nil
}

func (m TLSMode) isServed() bool { return m == TLSServe || m == TLSOn }

// stepsTo returns the modes that lie between m and another mode, in the order in which a group passes them.
func (m TLSMode) stepsTo(other TLSMode) []TLSMode {
	from, to := slices.Index(tlsModes, m), slices.Index(tlsModes, other)
	if from == to {
		return nil
	}
	steps := slices.Clone(tlsModes[min(from, to)+1 : max(from, to)])
	if from > to {
		slices.Reverse(steps)
	}
	return steps
}

// parseDocument returns a document and its problems. These quote no values, which may be secrets. In the result, TLS is
// set, and each parameter has a name in lower case and a string as its value.
func parseDocument(text []byte) (doc Document, problems []shard.Remark) {
	report := func(err error, path ...string) {
		if err != nil {
			problems = append(problems, shard.Remark{Path: path, Text: err.Error()})
		}
	}
	var keys map[string]json.RawMessage
	if len(text) > 0 && json.Unmarshal(text, &keys) != nil {
		report(errors.New("want a mapping of settings"))
	}
	doc.TLS = TLSOff
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		report(doc.decodeKey(key, keys[key]), key)
	}
	parameters := map[string]any{}
	for _, key := range slices.Sorted(maps.Keys(doc.Parameters)) {
		name := strings.ToLower(key)
		value, err := documentParameter(name, doc.Parameters[key])
		report(err, "parameters", key)
		parameters[name] = value
	}
	doc.Parameters = parameters
	for _, name := range slices.Sorted(maps.Keys(doc.Users)) {
		report(doc.Users[name].check(name), "users", name)
	}
	if doc.Diverged != "" && doc.Diverged != divergedKeep && doc.Diverged != divergedDiscard {
		report(errors.New("want keep or discard"), "diverged")
	}
	return doc, problems
}

// decodeKey decodes one top-level key.
func (d *Document) decodeKey(key string, value json.RawMessage) error {
	field, ok := map[string]struct {
		into any
		want string
	}{
		"cluster":        {&d.Cluster, "true or false"},
		"parameters":     {&d.Parameters, "names with values"},
		"users":          {&d.Users, "names with the keys password, previous_password, no_password and rules"},
		"tls":            {&d.TLS, "on, or one of its steps: off, prepare, serve"},
		"names":          {&d.Names, "a list of host names and IP addresses"},
		"agent_password": {&d.AgentPassword, "a reference to a secret"},
		"diverged":       {&d.Diverged, "keep or discard"},
	}[key]
	if !ok {
		return errors.New("unknown key (valid keys: cluster, parameters, users, tls, names, agent_password, diverged)")
	}
	decoder := json.NewDecoder(bytes.NewReader(value))
	decoder.DisallowUnknownFields()
	decoder.UseNumber()
	if decoder.Decode(field.into) != nil {
		return fmt.Errorf("want %s", field.want)
	}
	return nil
}

// documentParameter returns a value of a document as valkey.conf spells it, or why a document must not set it.
func documentParameter(name string, value any) (text string, _ error) {
	switch value := value.(type) {
	case string, json.Number:
		text = fmt.Sprint(value)
	case bool:
		text = yesOrNo(value)
	default:
		return "", fmt.Errorf("%s needs a string, a number or a boolean", name)
	}
	if err := checkParameter(name, text); err != nil {
		return "", err
	}
	if machineParameter.MatchString(name) {
		return "", fmt.Errorf("%s gives access to the machine: set it in the agent's configuration file", name)
	}
	return text, nil
}

// checkParameter returns why an operator must not set a parameter. The name is in lower case.
func checkParameter(name, value string) error {
	switch {
	case !simpleName.MatchString(name):
		return fmt.Errorf("%q is not the name of a parameter", name)
	case agentParameter.MatchString(name):
		return fmt.Errorf("%s is set by the agent: remove it", name)
	case !printable.MatchString(value):
		return fmt.Errorf("the value of %s has a character that is not printable ASCII", name)
	}
	return nil
}

func (u User) check(name string) error {
	switch {
	case !simpleName.MatchString(name):
		return errors.New("a name consists of letters, digits and the characters _.:@-")
	case name == agentUser || strings.HasPrefix(name, agentUser+"-"):
		return fmt.Errorf("the name %s, and names that start with %[1]s-, belong to the agent", agentUser)
	case u.NoPassword == (u.Password != "") || u.NoPassword && u.PreviousPassword != "":
		return errors.New("want either password, or no_password: true")
	}
	for i, rule := range strings.Fields(u.Rules) {
		if !accessRule.MatchString(rule) {
			return fmt.Errorf("rule %d does not name commands, keys or channels, as +@read or ~shop:* do", i+1)
		}
	}
	return nil
}

func yesOrNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}
