package setup

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"

	"go.yaml.in/yaml/v3"
)

// Recovery is the content of RecoveryFile: the generated secrets, which the cluster does not reveal.
type Recovery struct {
	// Database or User is profile.Values.App, depending on what the profile creates.
	Database string `yaml:"database,omitempty"`
	User     string `yaml:"user,omitempty"`
	Password string `yaml:"password,omitempty"`

	Backup      string `yaml:"backup,omitempty"`       // the repository that the cluster owns
	RestoreFrom string `yaml:"restore_from,omitempty"` // the repository of the original, if the cluster is a clone
	Passphrase  string `yaml:"passphrase,omitempty"`

	// Shards is Machine.Shards. The backups fit only a group with the same number.
	Shards int `yaml:"shards,omitempty"`

	Keys       map[string]string `yaml:"set,omitempty"` // Machine.Keys
	Connection string            `yaml:"connection,omitempty"`
	// Restoring is set while the database has not come back from the backups. It must not start empty then.
	Restoring bool `yaml:"restoring,omitempty"`

	Unknown map[string]any `yaml:",inline"` // refused by ReadRecovery
}

// App returns Database or User.
func (r *Recovery) App() string { return cmp.Or(r.Database, r.User) }

// ReadRecovery reads a RecoveryFile.
func ReadRecovery(path string) (*Recovery, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	r := &Recovery{}
	err = yaml.Unmarshal(text, r)
	if err != nil || r.Password+r.Passphrase == "" || (r.App() == "") != (r.Password == "") {
		return nil, fmt.Errorf("%s is not a file that cairn setup has written", path)
	}
	if len(r.Unknown) > 0 {
		return nil, fmt.Errorf("%s has the unknown keys %v: if another version has written it, see "+
			"docs/how-to/upgrade.md", path, slices.Sorted(maps.Keys(r.Unknown)))
	}
	return r, nil
}

// Write writes RecoveryFile, which only root can read. name is that of the agent.
func (r *Recovery) Write(name string) (changed bool, _ error) {
	header := "# Keep a copy of this file outside the cluster, which does not reveal the password again.\n"
	if r.Backup != "" {
		header = `# Keep a copy of this file outside the cluster. The backups cannot be read without its passphrase.
# If all machines are lost, run this on a new one: cairn setup ` + name + " --recover recovery.txt --take-over\n"
	}
	text, err := yaml.Marshal(r)
	changed, writeErr := WriteFile(RecoveryFile, header+string(text), 0o600)
	return changed, cmp.Or(err, writeErr)
}
