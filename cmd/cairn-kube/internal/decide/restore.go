package decide

import (
	"path"
	"strings"
)

// Restore says where the first data comes from. See restore in the chart's values.yaml.
type Restore struct {
	URL      string `yaml:"url"`  // empty: the database starts empty
	Time     string `yaml:"time"` // in RFC 3339; empty: the end of the archive
	TakeOver bool   `yaml:"takeOver"`
}

// IsOriginal reports whether a URL names the repository from which the database was cloned. The clone must never write
// there. Its agent would not notice the mistake, because a clone has the identity of its original.
func (s State) IsOriginal(url string) bool {
	return s.Restored.URL != "" && !s.Restored.TakeOver && locationOf(url) == locationOf(s.Restored.URL)
}

// Ignores reports whether the values ask for a restore, but the release has kept a database that came from elsewhere.
// The Helm command must then fail, so that the user does not take that database for the requested one.
func (s State) Ignores(r Restore) bool {
	return r.URL != "" && (locationOf(r.URL) != locationOf(s.Restored.URL) || r.Time != s.Restored.Time)
}

// locationOf returns the bucket and the path of a repository, without the parameters that only say how to reach it.
func locationOf(url string) string {
	withoutParameters, _, _ := strings.Cut(url, "?")
	return path.Clean(withoutParameters)
}
