package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Program is the tool that encrypts and moves the files.
const Program = "rclone"

// ErrNoSecret means that the node has not sent a secret that the repository needs.
var ErrNoSecret = errors.New("the group has no secret")

// Config is a section of the agent's file.
type Config struct {
	// URL is a profile.Repository.
	URL string `yaml:"url"`
	// Keep is the number of intact backups that each shard keeps. The default is 28.
	Keep int `yaml:"keep"`

	Unknown map[string]any `yaml:",inline"` // rejected by Validate
}

// Runner runs a program as the user of the servers, like tool.Run.
type Runner func(ctx context.Context, env []string, program string, args ...string) (string, error)

// Validate returns all problems of the section.
func (c *Config) Validate() error {
	var errs []error
	if _, err := profile.ParseRepository(c.URL); err != nil {
		errs = append(errs, fmt.Errorf("url: %w", err))
	}
	if c.Keep < 0 || c.Keep > maxKeep {
		errs = append(errs, fmt.Errorf("keep: want a number from 1 to %d", maxKeep))
	}
	for _, key := range slices.Sorted(maps.Keys(c.Unknown)) {
		errs = append(errs, fmt.Errorf("key %s is unknown (valid keys: url, keep)", key))
	}
	return errors.Join(errs...)
}

// Place returns the URL, which has no secret, or "" if c is nil.
func (c *Config) Place() string {
	if c == nil {
		return ""
	}
	return c.URL
}

// Open returns the part of the repository that has the backups of one shard, such as cache-0. It does not contact the
// repository. secrets are those of the group.
func (c *Config) Open(ctx context.Context, name string, secrets map[string]string, run Runner) (*Repository, error) {
	place, err := profile.ParseRepository(c.URL)
	if err != nil {
		return nil, err
	}
	needed := []string{profile.SecretPassphrase}
	if place.NeedsKeys() {
		needed = append(needed, profile.SecretS3Key, profile.SecretS3Secret)
	}
	for _, secret := range needed {
		if secrets[secret] == "" || strings.ContainsAny(secrets[secret], "\r\n\x00") {
			return nil, fmt.Errorf("%w %s with one line: see cairn secret set", ErrNoSecret, secret)
		}
	}
	password, err := obscure(ctx, secrets[profile.SecretPassphrase])
	if err != nil {
		return nil, err
	}
	r := &Repository{url: place.String(), name: name, keep: cmp.Or(c.Keep, defaultKeep), run: run}
	if u := place.URL(); u.Scheme == "" {
		r.directory = u.Path
	}
	// Unlike the arguments of a process, its environment is hidden from other users. The agent's own variables may name
	// a proxy, or the role of the machine. Debian's rclone fails if AWS_CA_BUNDLE is set.
	r.env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "RCLONE_") || strings.HasPrefix(variable, "AWS_CA_BUNDLE=")
	})
	for option, value := range optionsOf(place, password, secrets) {
		r.env = append(r.env, "RCLONE_"+option+"="+value)
	}
	return r, nil
}

// optionsOf returns the options of rclone that define the remote "repository". Its files keep their names, with the
// suffix .bin, so that an operator can find them.
func optionsOf(place *profile.Repository, password string, secrets map[string]string) map[string]string {
	u := place.URL()
	o := map[string]string{
		"CONFIG":                                os.DevNull,
		"INPLACE":                               "true", // otherwise a killed rclone leaves a file with a random name
		"TIMEOUT":                               idleTimeout,
		"CONFIG_REPOSITORY_TYPE":                "crypt",
		"CONFIG_REPOSITORY_REMOTE":              u.Path,
		"CONFIG_REPOSITORY_FILENAME_ENCRYPTION": "off",
		"CONFIG_REPOSITORY_PASSWORD":            password,
	}
	if u.Scheme != "s3" {
		return o
	}
	query := u.Query()
	o["CONFIG_REPOSITORY_REMOTE"] = ":s3:" + u.Host + u.Path
	o["S3_PROVIDER"] = "AWS"
	o["S3_REGION"] = cmp.Or(query.Get("region"), "us-east-1")
	o["S3_FORCE_PATH_STYLE"] = strconv.FormatBool(query.Get("style") == "path")
	o["S3_NO_CHECK_BUCKET"] = "true" // otherwise rclone creates a bucket whose name was mistyped
	if endpoint := query.Get("endpoint"); endpoint != "" {
		o["S3_PROVIDER"] = "Other"
		o["S3_ENDPOINT"] = "https://" + strings.TrimPrefix(endpoint, "https://")
	}
	if ca := query.Get("ca"); ca != "" {
		o["CA_CERT"] = ca
	}
	if place.NeedsKeys() {
		o["S3_ACCESS_KEY_ID"] = secrets[profile.SecretS3Key]
		o["S3_SECRET_ACCESS_KEY"] = secrets[profile.SecretS3Secret]
	} else {
		o["S3_ENV_AUTH"] = "true"
	}
	return o
}

// obscure returns a passphrase in the only form in which rclone accepts it. The result is still a secret.
func obscure(ctx context.Context, passphrase string) (string, error) {
	cmd := process.Command(ctx, Program, "obscure", "-")
	cmd.Stdin = strings.NewReader(passphrase + "\n")
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("cannot run %s: %w: apt install rclone", Program, err)
	}
	return strings.TrimSpace(string(out)), nil
}
