package backup

import (
	"cmp"
	"maps"
	"net"

	"github.com/cairndb/cairn/shard/profile"
)

// s3Options has the option of pgBackRest for each parameter of a repository's URL.
var s3Options = map[string]string{
	"endpoint": "repo1-s3-endpoint",
	"region":   "repo1-s3-region",
	"style":    "repo1-s3-uri-style",
	"keys":     "repo1-s3-key-type",
	"ca":       "repo1-storage-ca-file",
}

// EnsureDefaults adds the options that Config.URL stands for to those of pgBackRest. c may be nil.
func (c *Config) EnsureDefaults() {
	if c == nil {
		return
	}
	if r, err := profile.ParseRepository(c.URL); err == nil { // Validate reports the error
		options := optionsOf(r)
		maps.Copy(options, c.PgBackRest)
		c.PgBackRest = options
	}
}

func optionsOf(r *profile.Repository) map[string]string {
	u := r.URL()
	secret := func(name string) string { return "${secret:" + name + "}" }
	o := map[string]string{
		"repo1-path":           u.Path,
		"repo1-cipher-type":    "aes-256-cbc",
		"repo1-cipher-pass":    secret(profile.SecretPassphrase),
		"repo1-retention-full": "4",
	}
	if u.Scheme != "s3" {
		return o
	}
	region := cmp.Or(u.Query().Get("region"), "us-east-1")
	o["repo1-type"], o["repo1-s3-bucket"] = "s3", u.Host
	o["repo1-s3-region"], o["repo1-s3-endpoint"] = region, "s3."+region+".amazonaws.com"
	o["repo1-bundle"] = "y" // one request for each small file would take most of a backup's time
	for key, values := range u.Query() {
		o[s3Options[key]] = values[0]
	}
	if host, port, err := net.SplitHostPort(o["repo1-s3-endpoint"]); err == nil {
		o["repo1-s3-endpoint"], o["repo1-storage-port"] = host, port
	}
	if r.NeedsKeys() {
		o["repo1-s3-key"], o["repo1-s3-key-secret"] = secret(profile.SecretS3Key), secret(profile.SecretS3Secret)
	}
	return o
}
