package setup

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
)

// The names of the group's secrets for the repository.
const (
	SecretPassphrase = "backup-passphrase"
	SecretS3Key      = "s3-key"
	SecretS3Secret   = "s3-key-secret"
)

// Repository is where pgBackRest keeps the backups: an absolute path, or s3://BUCKET/PATH with some of s3Options.
type Repository struct{ url url.URL }

// s3Options has the option of pgBackRest for each parameter of a repository's URL.
var s3Options = map[string]string{
	"endpoint": "repo1-s3-endpoint",
	"region":   "repo1-s3-region",
	"style":    "repo1-s3-uri-style",
	"keys":     "repo1-s3-key-type",
	"ca":       "repo1-storage-ca-file",
}

// ParseRepository parses the value of --backup. Its errors do not quote the value, which may contain a key by mistake.
func ParseRepository(text string) (*Repository, error) {
	u, err := url.Parse(text)
	switch {
	case strings.HasPrefix(text, "/"):
		return &Repository{url.URL{Path: path.Clean(text)}}, nil
	case err != nil || u.Scheme != "s3" || u.Host == "":
		return nil, errors.New("want s3://BUCKET/PATH, or the absolute path of a directory that all machines mount")
	case u.User != nil:
		return nil, errors.New("every user of the machine can see this value: " +
			"pass the keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	for key := range u.Query() {
		if s3Options[key] == "" {
			return nil, fmt.Errorf("unknown parameter (valid: %s)",
				strings.Join(slices.Sorted(maps.Keys(s3Options)), ", "))
		}
	}
	u.Path = path.Clean("/" + u.Path)
	return &Repository{*u}, nil
}

func (r *Repository) String() string {
	if r.url.Scheme == "" {
		return r.url.Path
	}
	return r.url.String()
}

// NeedsKeys reports whether the repository needs SecretS3Key and SecretS3Secret. With keys=auto, pgBackRest gets them
// from the role of the machine. r may be nil.
func (r *Repository) NeedsKeys() bool {
	return r != nil && r.url.Scheme == "s3" && cmp.Or(r.url.Query().Get("keys"), "shared") == "shared"
}

// options returns the options of pgBackRest. secret returns the value for the name of a secret.
func (r *Repository) options(secret func(name string) string) map[string]string {
	o := map[string]string{
		"repo1-path":           r.url.Path,
		"repo1-cipher-type":    "aes-256-cbc",
		"repo1-cipher-pass":    secret(SecretPassphrase),
		"repo1-retention-full": "4",
	}
	if r.url.Scheme != "s3" {
		return o
	}
	region := cmp.Or(r.url.Query().Get("region"), "us-east-1")
	o["repo1-type"], o["repo1-s3-bucket"] = "s3", r.url.Host
	o["repo1-s3-region"], o["repo1-s3-endpoint"] = region, "s3."+region+".amazonaws.com"
	o["repo1-bundle"] = "y" // one request for each small file would take most of a backup's time
	for key, values := range r.url.Query() {
		o[s3Options[key]] = values[0]
	}
	if host, port, err := net.SplitHostPort(o["repo1-s3-endpoint"]); err == nil {
		o["repo1-s3-endpoint"], o["repo1-storage-port"] = host, port
	}
	if r.NeedsKeys() {
		o["repo1-s3-key"], o["repo1-s3-key-secret"] = secret(SecretS3Key), secret(SecretS3Secret)
	}
	return o
}

// Probe writes and deletes a file in the repository, as the user of the servers, and reports whether the repository has
// the backups of a database. If it has, the passphrase must decrypt them. secrets has the values by name.
func (r *Repository) Probe(ctx context.Context, secrets map[string]string) (hasDatabase bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	var env []string // unlike the arguments, other users cannot see the environment
	for name, value := range r.options(func(name string) string { return cmp.Or(secrets[name], "none") }) {
		env = append(env, "PGBACKREST_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value)
	}
	tool := pgBackRest{config: "--no-config", env: env}
	if err := tool.writeAndDelete(ctx); err != nil {
		return false, err
	}
	stanza := path.Join("backup", Group+"-0")
	listed, err := tool.run(ctx, "repo-ls", stanza)
	if err == nil && listed != "" && secrets[SecretPassphrase] != "" {
		if _, err := tool.run(ctx, "repo-get", path.Join(stanza, "backup.info")); err != nil {
			return true, fmt.Errorf("the passphrase does not decrypt the backups: %w", err)
		}
	}
	return listed != "", err
}

// AgentHasRepository reports whether the agent has configured pgBackRest, for which it needs the group's secrets.
func AgentHasRepository() bool { return exists(agentBackupFile) }

// ProbeAgentRepository writes and deletes a file in the repository, with the settings and the keys of the agent.
func ProbeAgentRepository(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	return pgBackRest{config: "--config=" + agentBackupFile}.writeAndDelete(ctx)
}

// pgBackRest runs that program as the user of the servers.
type pgBackRest struct {
	config string // the option that selects its file
	env    []string
}

func (p pgBackRest) writeAndDelete(ctx context.Context) error {
	name := "cairn-probe-" + rand.Text()
	if _, err := p.run(ctx, "repo-put", "--raw", name); err != nil {
		return err
	}
	_, err := p.run(ctx, "repo-rm", name)
	return err
}

func (p pgBackRest) run(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, "runuser", slices.Concat([]string{"-u", "postgres", "--", "pgbackrest",
		p.config, "--log-level-console=off", "--log-level-stderr=error", "--io-timeout=10"}, args)...)
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH")}, p.env...)
	cmd.WaitDelay = slowSync
	return output(cmd)
}
