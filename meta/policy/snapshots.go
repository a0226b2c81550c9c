package policy

import (
	"cmp"
	"errors"
	"path"
	"regexp"
	"strings"

	"filippo.io/age"

	"github.com/cairndb/cairn/api/metapb"
)

func snapshotKeys() []Key {
	schedule := scheduleKey("snapshots", "when the nodes save a complete snapshot of the cluster (default: never)",
		func(p *metapb.PolicyRecord) *string { return &ensureCluster(p).Snapshots })
	schedule.PerKeyspace, schedule.GroupOnly = false, false
	return []Key{
		schedule.withDetails("Each node with a replica of sys saves one, on its machine. A node that has no " +
			"snapshot, or has missed one, saves one at once. The schedule needs snapshot_recipients."),
		{
			Name:    "snapshot_recipients",
			About:   "the public keys for which complete snapshots are encrypted (default: none)",
			Details: "Each of the private keys opens a snapshot, with all secrets. See cairn snapshot keygen.",
			Takes:   "post-quantum public keys of age (age1pq1…), separated by commas",
			Get: func(p *metapb.PolicyRecord) string {
				return cmp.Or(strings.Join(p.GetCluster().GetSnapshotRecipients(), ","), unset)
			},
			set: setRecipients,
		},
		{
			Name:  "snapshot_dir",
			About: "the directory in which each node saves its scheduled snapshots",
			Details: "Unless it is the default, it must exist. It must be outside the store. Several nodes " +
				"and clusters may share it.",
			Takes: "an absolute path",
			Get:   func(p *metapb.PolicyRecord) string { return cmp.Or(p.GetCluster().GetSnapshotDir(), unset) },
			set:   setSnapshotDir,
		},
		numberKey("snapshot_keep", "how many scheduled snapshots each node keeps", 1, 10_000, false, /* overridable */
			func(p *metapb.PolicyRecord) *uint32 { return &ensureCluster(p).SnapshotKeep }),
	}
}

// longKey matches a public key of age, and captures its beginning.
var longKey = regexp.MustCompile(`(age1pq1[0-9a-z]{12})[0-9a-z]+`)

// Abbreviate shortens the public keys in a text for display, because each has about 2,000 characters.
func Abbreviate(text string) string { return longKey.ReplaceAllString(text, "$1…") }

func setRecipients(p *metapb.PolicyRecord, value string) error {
	var all []string
	if value != unset {
		all = strings.Split(value, ",")
	}
	for _, text := range all {
		if _, err := age.ParseHybridRecipient(text); err != nil {
			return errors.New("it is not such a key")
		}
	}
	ensureCluster(p).SnapshotRecipients = all
	return nil
}

func setSnapshotDir(p *metapb.PolicyRecord, value string) error {
	if value == unset {
		value = ""
	} else if hasDrive := strings.Index(value, ":") == 1; !path.IsAbs(value) && !hasDrive {
		return errors.New("it is a relative path")
	}
	ensureCluster(p).SnapshotDir = value
	return nil
}

// checkSnapshots refuses a schedule that no node could follow.
func checkSnapshots(p *metapb.PolicyRecord) error {
	if c := p.GetCluster(); c.GetSnapshots() != "" && len(c.SnapshotRecipients) == 0 {
		return malformed("snapshots needs snapshot_recipients, because a complete snapshot is always encrypted",
			"create a key with cairn snapshot keygen, and set both")
	}
	return nil
}
