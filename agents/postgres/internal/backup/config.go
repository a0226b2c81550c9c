package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// ErrNoSecret means that an option refers to a secret that the node has not sent.
var ErrNoSecret = errors.New("the group has no secret")

var secretReference = regexp.MustCompile(`\$\{secret:([^}]*)\}`)

// Config selects the tool. It is a section of the agent's configuration file.
type Config struct {
	// PgBackRest has options of pgBackRest, such as repo1-path. "stanza" names the stanza of shard 0, and shard n adds
	// "-n" to it. The default is GROUP-SHARD. "config" names an existing file, which replaces all other options.
	PgBackRest map[string]string `yaml:"pgbackrest"`
	Commands   *Commands         `yaml:"commands"`

	Unknown map[string]any `yaml:",inline"` // rejected by Validate
}

// Validate returns all problems of the configuration.
func (c *Config) Validate() error {
	switch unknown := rejectKeys(c.Unknown); {
	case (len(c.PgBackRest) == 0) == (c.Commands == nil):
		return errors.Join(unknown, errors.New("want either pgbackrest or commands"))
	case c.Commands != nil:
		return errors.Join(unknown, c.Commands.validate())
	default:
		return errors.Join(unknown, validateOptions(c.PgBackRest))
	}
}

// Install writes the tool's own configuration to dir, which only this Config may use. It creates the directory.
// It replaces ${secret:NAME} in the options of pgBackRest. If a secret is missing, it returns ErrNoSecret.
func (c *Config) Install(dir string, secrets map[string]string) error {
	if c.Commands != nil {
		return nil
	}
	options := map[string]string{}
	var errs []error
	for name, value := range c.PgBackRest {
		options[name] = secretReference.ReplaceAllStringFunc(value, func(reference string) string {
			secret := secretReference.FindStringSubmatch(reference)[1]
			if secrets[secret] == "" || strings.ContainsAny(secrets[secret], "\r\n\x00") {
				errs = append(errs, fmt.Errorf("%w %s with one line: see cairn secret set", ErrNoSecret, secret))
			}
			return secrets[secret]
		})
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}
	return pgBackRest{options: options, dir: dir}.install()
}

// Open returns the repository of a server, without any I/O. dir is the directory of Install.
func (c *Config) Open(dir string, s Server) Repository {
	if c.Commands != nil {
		return commandTool{commands: *c.Commands, server: s}
	}
	return pgBackRest{options: c.PgBackRest, dir: dir, server: s}
}

// CheckVersion returns an error if the tool does not know the version of a data directory. It does not touch the
// repository, and creates its files in the directory scratch. Commands cannot be checked. c may be nil.
func (c *Config) CheckVersion(ctx context.Context, scratch string, s Server) error {
	if c == nil || c.Commands != nil {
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

func rejectKeys(unknown map[string]any) (err error) {
	for _, key := range slices.Sorted(maps.Keys(unknown)) {
		err = errors.Join(err, fmt.Errorf("key %s is unknown", key))
	}
	return err
}
