package profile

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"path"
	"slices"
	"strings"
)

// The names of the group's secrets for its repository.
const (
	SecretPassphrase = "backup-passphrase"
	SecretS3Key      = "s3-key"
	SecretS3Secret   = "s3-key-secret"
)

// Repository is where backups are kept: an absolute path, or s3://BUCKET/PATH with some of the parameters endpoint,
// region, style=path, ca (a file with the CAs of the object store) and keys=auto.
type Repository struct{ url url.URL }

var s3Parameters = []string{"ca", "endpoint", "keys", "region", "style"}

// ParseRepository parses the URL of a repository. Its errors do not quote the URL, which may contain a key by mistake.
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
		if !slices.Contains(s3Parameters, key) {
			return nil, fmt.Errorf("unknown parameter (valid: %s)", strings.Join(s3Parameters, ", "))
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

// NeedsKeys reports whether the repository needs SecretS3Key and SecretS3Secret. With keys=auto, the agent gets them
// from the role of the machine. r may be nil.
func (r *Repository) NeedsKeys() bool {
	return r != nil && r.url.Scheme == "s3" && cmp.Or(r.url.Query().Get("keys"), "shared") == "shared"
}

// URL returns the parts of the repository's URL. A directory has only a path.
func (r *Repository) URL() url.URL { return r.url }
