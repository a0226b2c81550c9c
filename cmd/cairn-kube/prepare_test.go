package main

import (
	"testing"

	"github.com/cairndb/cairn/shard/profile"
)

func TestPassphraseOfExistingBackupsNeverChanges(t *testing.T) {
	const refused, generated = "refused", "generated"
	for name, c := range map[string]struct {
		present, given              string
		provisioned, restore, isNew bool
		want                        string
	}{
		"first installation":               {isNew: true, want: generated},
		"backups are added later":          {provisioned: true, want: generated},
		"the user has one":                 {given: "theirs", isNew: true, want: "theirs"},
		"the user drops it":                {present: "theirs", provisioned: true, want: "theirs"},
		"the user changes it":              {present: "ours", given: "theirs", provisioned: true, want: refused},
		"the user brings it for a restore": {present: "ours", given: "theirs", restore: true, want: "theirs"},
		"a restore without one":            {restore: true, isNew: true, want: refused},
		"the Secret was deleted":           {provisioned: true, isNew: true, want: refused},
	} {
		p := &preparation{release: &release{name: "shop"}}
		if c.restore {
			p.Restore.URL = "s3://bucket/shop"
		}
		p.state.Provisioned = c.provisioned
		own := map[string][]byte{}
		if c.present != "" {
			own[profile.SecretPassphrase] = []byte(c.present)
		}
		err := p.choosePassphrase(own, []byte(c.given), c.isNew)
		got := string(own[profile.SecretPassphrase])
		if err != nil {
			got = refused
		} else if len(got) > 50 {
			got = generated
		}
		if got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}
