package postgres

import "testing"

func TestSecretsAreRecognized(t *testing.T) {
	for text, want := range map[string]bool{
		"    repo1-s3-key-secret: abc":                     true,
		`pgbackrest: {"repo2-azure-key": abc}`:             true,
		"[global]\nrepo1-cipher-pass=abc":                  true,
		"#repo1-cipher-pass=...":                           false,
		"repo1-s3-key-type: auto":                          false,
		"AWS_SECRET_ACCESS_KEY='abc' wal-g wal-push %p":    true,
		`AWS_SECRET_ACCESS_KEY="$(cat key)" wal-g`:         false,
		"AWS_WEB_IDENTITY_TOKEN_FILE=/run/token wal-g ...": false,
	} {
		if got := secretOption.MatchString(text) || secretVariable.MatchString(text); got != want {
			t.Errorf("%q: got %t, want %t", text, got, want)
		}
	}
}
