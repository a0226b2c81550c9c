package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// ErrNoSecret means that an option refers to a secret that the node has not sent.
var ErrNoSecret = errors.New("the group has no secret")

var secretReference = regexp.MustCompile(`\$\{secret:([^}]*)\}`)

// Config selects the tool. It is a section of the agent's configuration file.
type Config struct {
	// URL is a profile.Repository. It stands for the options with which pgBackRest keeps encrypted backups there.
	// PgBackRest may override them.
	URL string `yaml:"url"`
	// PgBackRest has options of pgBackRest, such as repo1-path. "stanza" names the stanza of shard 0, and shard n adds
	// "-n" to it. The default is GROUP-SHARD. "config" names an existing file, which replaces all other options.
	PgBackRest map[string]string `yaml:"pgbackrest"`
	Barman     *Barman           `yaml:"barman"`
	Commands   *Commands         `yaml:"commands"`

	Unknown map[string]any `yaml:",inline"` // rejected by Validate
}

// Validate returns all problems of the configuration.
func (c *Config) Validate() error {
	if _, err := profile.ParseRepository(c.URL); err != nil && c.URL != "" {
		return fmt.Errorf("url: %w", err)
	}
	var results []error // one for each selected tool
	if len(c.PgBackRest) > 0 {
		results = append(results, validateOptions(c.PgBackRest))
	}
	if c.Barman != nil {
		results = append(results, c.Barman.validate())
	}
	if c.Commands != nil {
		results = append(results, c.Commands.validate())
	}
	if len(results) != 1 {
		return errors.Join(rejectKeys(c.Unknown), errors.New("want one of pgbackrest, barman and commands"))
	}
	return errors.Join(rejectKeys(c.Unknown), results[0])
}

// Install writes the tool's own configuration to dir, which only this Config may use. It creates the directory.
// It replaces ${secret:NAME} in the tool's options. If a secret is missing, it returns ErrNoSecret.
func (c *Config) Install(dir string, secrets map[string]string) error {
	if c.Commands != nil {
		return nil
	}
	if c.Barman != nil {
		return c.Barman.install(dir, secrets)
	}
	options, err := ResolveSecrets(c.PgBackRest, secrets)
	if err != nil {
		return err
	}
	return pgBackRest{options: options, dir: dir}.install()
}

// Open returns the repository of a server, without any I/O. dir is the directory of Install.
func (c *Config) Open(dir string, s Server) Repository {
	if c.Commands != nil {
		return commandTool{commands: *c.Commands, server: s}
	}
	if c.Barman != nil {
		return c.Barman.open(dir, s)
	}
	return pgBackRest{options: c.PgBackRest, dir: dir, server: s}
}

// CheckVersion returns an error if the tool does not know the version of a data directory. It does not touch the
// repository, and creates its files in the directory scratch. Only pgBackRest can be checked. c may be nil.
func (c *Config) CheckVersion(ctx context.Context, scratch string, s Server) error {
	if c == nil || len(c.PgBackRest) == 0 {
		return nil
	}
	options := map[string]string{"cmd": c.PgBackRest["cmd"], "repo1-path": scratch}
	trial := pgBackRest{options: options, dir: scratch, server: s}
	if err := trial.install(); err != nil {
		return err
	}
	return trial.Create(ctx)
}

// TakesBackups reports whether the tool does more than archive WAL. c may be nil.
func (c *Config) TakesBackups() bool {
	return c != nil && (c.Commands == nil || c.Commands.Backup != "")
}

// BacksUpStandbys reports whether the tool can back up a standby without the primary's files. Its Info must then list
// such a backup only when the archive has its WAL. c may be nil.
func (c *Config) BacksUpStandbys() bool { return c != nil && c.Barman != nil }

// VerifiesPages reports whether the tool verifies the checksum of each page that it copies. c may be nil.
func (c *Config) VerifiesPages() bool { return c != nil && len(c.PgBackRest) > 0 }

// ResolveSecrets returns a copy of the options in which each ${secret:NAME} is replaced.
func ResolveSecrets(options, secrets map[string]string) (map[string]string, error) {
	resolved := map[string]string{}
	var errs []error
	for name, value := range options {
		resolved[name] = secretReference.ReplaceAllStringFunc(value, func(reference string) string {
			secret := secretReference.FindStringSubmatch(reference)[1]
			if secrets[secret] == "" || strings.ContainsAny(secrets[secret], "\r\n\x00") {
				errs = append(errs, fmt.Errorf("%w %s with one line: see cairn secret set", ErrNoSecret, secret))
			}
			return secrets[secret]
		})
	}
	return resolved, errors.Join(errs...)
}

// installFile writes a file of a tool, which may contain secrets.
func installFile(path, text string) error {
	text = "# Written by cairn-postgres. Change the agent's configuration file instead.\n" + text
	if old, _ := os.ReadFile(path); string(old) == text { // the agent must also start on a full disk
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	_, err := disk.WriteFile(path, text)
	return err
}

func rejectKeys(unknown map[string]any) (err error) {
	for _, key := range slices.Sorted(maps.Keys(unknown)) {
		err = errors.Join(err, fmt.Errorf("key %s is unknown", key))
	}
	return err
}
