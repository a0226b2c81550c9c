package rollout

import (
	"errors"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A document never contains a secret, only a reference that each node resolves for its own database. So no list, diff,
// snapshot or log can reveal one.
var secretReference = regexp.MustCompile(`\$\{secret:([^}]*)\}`)

// Secrets are the values that were put into settings.
type Secrets []string

// WithSecrets returns the settings as JSON, with each ${secret:NAME} replaced by the result of read.
func (s Settings) WithSecrets(read func(name string) (string, error)) (settings []byte, secrets Secrets, err error) {
	settings = secretReference.ReplaceAllFunc(s.JSON(), func(reference []byte) []byte {
		name := string(secretReference.FindSubmatch(reference)[1])
		value, problem := "", CheckDocumentName(name)
		if problem == nil {
			value, problem = read(name)
		}
		secrets, err = append(secrets, value), errors.Join(err, problem)
		quoted := encode(value)
		return quoted[1 : len(quoted)-1] // the reference is inside a string
	})
	return settings, secrets, err
}

// SecretNames returns the valid names in the references of a text.
func SecretNames(text []byte) (names []string) {
	for _, reference := range secretReference.FindAllSubmatch(text, -1) {
		if name := string(reference[1]); CheckDocumentName(name) == nil {
			names = append(names, name)
		}
	}
	return names
}

// Hide replaces the secrets in a message of the database with "(secret)". It also finds their quoted forms, and single
// lines of a secret that has several lines.
func (s Secrets) Hide(message string) string {
	longestFirst := slices.Clone(s)
	for _, secret := range s {
		for line := range strings.Lines(secret) {
			longestFirst = append(longestFirst, strings.TrimSpace(line))
		}
	}
	slices.SortFunc(longestFirst, func(a, b string) int { return len(b) - len(a) })
	for _, secret := range longestFirst {
		for _, quoted := range []string{strconv.Quote(secret), string(encode(secret)), `"` + secret + `"`} {
			if secret != "" {
				message = strings.ReplaceAll(message, quoted[1:len(quoted)-1], "(secret)")
			}
		}
	}
	return message
}

// HasSecret reports whether the top-level setting at the start of a path, such as "tls" or "tls.key", refers to a
// secret.
func (s Settings) HasSecret(path string) bool {
	top, _, _ := strings.Cut(path, ".")
	return secretReference.Match(encode(s[path])) || secretReference.Match(encode(s[top]))
}
