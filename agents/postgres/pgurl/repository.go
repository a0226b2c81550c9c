package pgurl

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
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

// Options returns the options of pgBackRest. secret returns the value for the name of a secret.
func (r *Repository) Options(secret func(name string) string) map[string]string {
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
