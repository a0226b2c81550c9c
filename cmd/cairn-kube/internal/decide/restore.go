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

	// SnapshotKey names the Secret that opens Cairn's snapshots. It asks for a Recovery if all stores are lost.
	SnapshotKey string `yaml:"snapshotKey,omitempty"`
}

// WhyNotUpgrade returns why a Helm command must not change the release, or "". backup is the value backup.url, and
// hasPods is set if the StatefulSet exists.
func (s State) WhyNotUpgrade(backup string, r Restore, hasPods bool) string {
	original := s.CloneOf
	if s.Restored.URL != "" && !s.Restored.TakeOver {
		original = s.Restored.URL
	}
	switch isClone := original != ""; {
	case hasPods && s.Cluster != "" && s.Version == "": // each new pod would refuse to join the others
		return "the pods of version 0.4 cannot be replaced one at a time: run helm uninstall --wait, which keeps " +
			"the volumes, and then helm install"
	case r.SnapshotKey != "" && s.Cluster == "": // the pods would set their data aside, and start an empty database
		return "restore.snapshotKey: this release knows of no cluster whose stores could be lost: remove the value, " +
			"or bring back the ConfigMap with its state"
	case isClone && locationOf(backup) == locationOf(original):
		// The agent would not notice this mistake, because a clone has the identity of its original.
		return "backup.url: this database is a clone of the one that writes there: choose another path"
	case isClone && backup == "" && r.URL == "":
		// Only with restore.url does the agent keep a clone from subscribing and archiving as its original does.
		return "this database is a clone: keep restore.url, or detach it from the sources of the original, and " +
			"set backup.url to a new path"
	}
	return ""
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
