package policy

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/shards/backup"
)

func backupKeys() []Key {
	return []Key{
		scheduleKey("full_backups", "when the leader of each shard takes a full backup (default: never)",
			func(p *metapb.PolicyRecord) *string { return &ensurePlacement(p).FullBackups },
		).withDetails("The storage needs a repository. A shard that has no backup takes one at once. A backup that " +
			"was missed or interrupted is taken as soon as possible."),
		scheduleKey("incremental_backups", "when the leader of each shard takes an incremental backup (default: never)",
			func(p *metapb.PolicyRecord) *string { return &ensurePlacement(p).IncrementalBackups },
		).withDetails("If a full backup is due too, the leader takes only the full backup."),
	}
}

func scheduleKey(name, about string, field func(*metapb.PolicyRecord) *string) Key {
	return Key{
		Name:        name,
		About:       about,
		Takes:       "a cron schedule in UTC such as '0 2 * * SUN' or @daily",
		PerKeyspace: true,
		GroupOnly:   true,
		Get:         func(p *metapb.PolicyRecord) string { return cmp.Or(*field(nonNilView(p)), unset) },
		set: func(p *metapb.PolicyRecord, value string) error {
			if value == unset {
				value = ""
			} else if err := backup.CheckSchedule(value); err != nil {
				return err
			}
			*field(p) = value
			return nil
		},
	}
}

// checkSchedules validates the schedules, and the settings for snapshots, of a record that was not built with Set.
func checkSchedules(p *metapb.PolicyRecord) error {
	for _, k := range slices.Concat(backupKeys(), snapshotKeys(), []Key{windowKey()}) {
		if err := k.set(&metapb.PolicyRecord{}, k.Get(p)); err != nil {
			return malformed(fmt.Sprintf("%s=%s: %v", k.Name, k.Get(p), err), "give "+k.Takes)
		}
	}
	return nil
}
