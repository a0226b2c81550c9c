// Package profile defines how an agent describes its database to Cairn's tools.
//
// The program of an agent is called cairn-NAME. Its command "profile" prints a [Profile] in YAML, from which
// "cairn setup NAME", "cairn join", "cairn demo NAME" and the Helm chart learn all that differs between databases. Its
// command "check" answers a [CheckRequest]. The kit in package supervisor provides both commands.
//
// A profile is only data. Some of its fields are templates, which [Values] describes. The smallest one is:
//
//	profile.Profile{Name: "redis", Title: "Redis", Port: 6379, HTTPPort: 8010}
package profile

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/shard"
)

// Profile describes a kind of database. Name, Port and HTTPPort are required.
type Profile struct {
	// Name is a short word in lower case. The agent's program and its unit are called cairn-NAME, its file is
	// /etc/cairn/NAME.yaml, and its metrics start with cairn_NAME_.
	Name string `yaml:"name"`
	// Title is the name of the product. Group is the name of the shard group, and User the Unix user of the agent and
	// its servers. All three default to Name.
	Title string `yaml:"title"`
	Group string `yaml:"group"`
	User  string `yaml:"user"`

	// Port is the usual port of a server, and HTTPPort that of the agent's health checks and metrics.
	Port     int `yaml:"port"`
	HTTPPort int `yaml:"http_port"`
	// Ports has further ports on which the agent serves clients. Each name is a key of the agent's file, which takes a
	// HOST:PORT.
	Ports map[string]int `yaml:"ports,omitempty"`

	// Terms are the words of the database's users. By default a primary has replicas.
	Terms shard.Terms `yaml:"terms"`
	// States lists the states of a server that only this database has, for the agent's metrics.
	States []string `yaml:"states,omitempty"`
	// FailoverAfter becomes shard.Description.FailoverAfter.
	FailoverAfter time.Duration `yaml:"failover_after,omitempty"`

	// TLS is set if Declaration makes the servers use certificates of the group's CA, which clients then need.
	TLS bool `yaml:"tls,omitempty"`
	// Witnesses is set if a group can have voters without data.
	Witnesses bool `yaml:"witnesses,omitempty"`
	// Backups is set if the agent's file accepts "backup: {url: URL}" for a [Repository] that the group owns, and
	// "restore_from: {url: URL}" for one that it only reads.
	Backups bool `yaml:"backups,omitempty"`
	// Sharding is nil unless the database's clients can spread one dataset over the shards of a group.
	Sharding *Sharding `yaml:"sharding,omitempty"`

	// Declaration is a template for the keys settings and objects of the group's first declaration. It may be empty.
	// The users of applications belong into objects or settings.users. A group gets neither before its first restore.
	Declaration string `yaml:"declaration,omitempty"`
	// Creates says what Declaration creates for the application. Its password is the secret named Values.App.
	Creates Creation `yaml:"creates,omitempty"`
	// ReservedNames is a regular expression for the whole of each name that Values.App must not have.
	ReservedNames string `yaml:"reserved_names,omitempty"`
	// Secrets names further secrets of Declaration. They get random values, which no person needs. A name with a hyphen
	// cannot collide with that of an application.
	Secrets []string `yaml:"secrets,omitempty"`

	// Connection is a template for the string with which the application reaches the primary. The default is
	// NAME://HOST:PORT. OtherConnections has templates for drivers with their own syntax, by a name such as "jdbc".
	Connection       string            `yaml:"connection"`
	OtherConnections map[string]string `yaml:"other_connections,omitempty"`
	// Client is a template for a shell command that opens a session on the primary, which the demo prints. Optional.
	Client string `yaml:"client,omitempty"`
	// Advice is a template for the last lines that setup prints. Optional.
	Advice string `yaml:"advice,omitempty"`

	// Pod has what only Kubernetes needs.
	Pod Pod `yaml:"pod"`
}

// Creation is what the first declaration creates for the application. The empty value stands for nothing.
type Creation string

// The values of Creation. Each is also the flag of cairn setup that takes the name.
const (
	CreatesUser     Creation = "user"
	CreatesDatabase Creation = "database" // and a user of the same name, who owns it
)

// Sharding describes a sharded group, whose clients find the shard of each key themselves. Shard i listens on
// Profile.Port + i. No address leads to the primary of such a group, so the templates get neither Values.Primary nor
// Values.Standbys. They recognize the group by Values.Shards.
type Sharding struct {
	// Max is the largest number of shards.
	Max int `yaml:"max"`
	// Setting is the key of the group's settings that Profile.Declaration sets to true in a sharded group.
	Setting string `yaml:"setting"`
	// Limits says in a few sentences what a sharded group cannot do. The tools print it before they create one.
	Limits string `yaml:"limits,omitempty"`
}

// Pod describes the container of the agent.
type Pod struct {
	// File is a template for further keys of the agent's file.
	File string `yaml:"file,omitempty"`
	// Variables has templates for the keys of the application's Secret. The default is DATABASE_URL with
	// Profile.Connection. The Secret omits a key whose template yields nothing.
	Variables map[string]string `yaml:"variables"`
	// StopSeconds is how long the servers may need to save their data when the agent stops.
	StopSeconds int `yaml:"stop_seconds,omitempty"`
	// SharedMemory is set if the servers need more of /dev/shm than a container has by default.
	SharedMemory bool `yaml:"shared_memory,omitempty"`
	// WALKey is the key of the agent's file that puts the log on a separate volume. It is empty if there is none.
	WALKey string `yaml:"wal_key,omitempty"`
}

var (
	agentName = regexp.MustCompile(`^[a-z][a-z0-9]{0,30}$`)
	// appName admits the names that need no quotes in SQL, in a URL, or in a reference to a secret.
	appName = regexp.MustCompile(`^[a-z][a-z0-9_]{0,62}$`)
)

// CheckName returns an error unless name can be that of a profile. Such a name is safe as a part of a file's name.
func CheckName(name string) error {
	if !agentName.MatchString(name) {
		return fmt.Errorf("%q is not the name of a database: want a word of lower-case letters and digits", name)
	}
	return nil
}

// Parse reads, completes and validates a profile in YAML or JSON. An unknown key is an error.
func Parse(text []byte) (p Profile, _ error) {
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	decoder.KnownFields(true)
	if err := decoder.Decode(&p); err != nil {
		return Profile{}, err
	}
	p.EnsureDefaults()
	return p, p.Validate()
}

// EnsureDefaults sets the fields that are empty and have a default.
func (p *Profile) EnsureDefaults() {
	p.Title, p.Group, p.User = cmp.Or(p.Title, p.Name), cmp.Or(p.Group, p.Name), cmp.Or(p.User, p.Name)
	p.Terms.Leader = cmp.Or(p.Terms.Leader, "primary")
	p.Terms.Follower = cmp.Or(p.Terms.Follower, "replica")
	p.Connection = cmp.Or(p.Connection, p.Name+"://{{or .Primary .Leader}}")
	if p.Pod.Variables == nil {
		p.Pod.Variables = map[string]string{"DATABASE_URL": p.Connection}
	}
}

// Validate returns all problems of a profile that has its defaults.
func (p Profile) Validate() error {
	errs := []error{CheckName(p.Name)}
	for _, port := range slices.AppendSeq([]int{p.Port, p.HTTPPort}, maps.Values(p.Ports)) {
		if port < 1 || port >= 1<<16 {
			errs = append(errs, fmt.Errorf("port, http_port and ports: %d is not a port", port))
		}
	}
	if !slices.Contains([]Creation{"", CreatesUser, CreatesDatabase}, p.Creates) {
		errs = append(errs, fmt.Errorf("creates: unknown value %q (valid: user, database)", p.Creates))
	}
	if _, err := regexp.Compile(p.ReservedNames); err != nil {
		errs = append(errs, fmt.Errorf("reserved_names: %w", err))
	}
	if s := p.Sharding; s != nil && (s.Max < 1 || p.Port+s.Max > 1<<16 || s.Setting == "") {
		errs = append(errs, errors.New("sharding: want a setting, and a max of at least 1 whose ports exist"))
	}
	templates := []string{p.Declaration, p.Connection, p.Client, p.Advice, p.Pod.File}
	templates = slices.AppendSeq(templates, maps.Values(p.OtherConnections))
	for _, text := range slices.AppendSeq(templates, maps.Values(p.Pod.Variables)) {
		_, err := Values{}.Expand(text)
		if err == nil && p.Sharding != nil {
			_, err = Values{Shards: 1}.Expand(text)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// Program returns the name of the agent's program.
func (p Profile) Program() string { return "cairn-" + p.Name }

// File returns where setup writes the agent's file.
func (p Profile) File() string { return "/etc/cairn/" + p.Name + ".yaml" }

// Description returns what a storage with this profile declares, except for the ways in which it replicates.
func (p Profile) Description() shard.Description {
	p.EnsureDefaults()
	return shard.Description{Name: p.Name, Title: p.Title, Terms: p.Terms, FailoverAfter: p.FailoverAfter}
}

// AdmitsClients reports whether Declaration uses Values.Clients.
func (p Profile) AdmitsClients() bool { return strings.Contains(p.Declaration, ".Clients") }

// CheckApp returns an error unless name can be Values.App. The profile must be valid.
func (p Profile) CheckApp(name string) error {
	if !appName.MatchString(name) || regexp.MustCompile(`^(`+p.ReservedNames+`)$`).MatchString(name) {
		return errors.New("want a name of lower-case letters, digits and underscores that is not reserved")
	}
	return nil
}

// CheckShards returns an error unless a sharded group can have n shards.
func (p Profile) CheckShards(n int) error {
	if p.Sharding == nil {
		return fmt.Errorf("%s does not support shards", p.Program())
	}
	if n < 1 || n > p.Sharding.Max {
		return fmt.Errorf("invalid number %d (valid: 1 to %d)", n, p.Sharding.Max)
	}
	return nil
}
