package repository

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// This file interprets the files of a repository, and decides which backup to restore and which to delete. It does no
// I/O.

// The suffixes of a backup's two files.
const (
	snapshotSuffix = ".rdb"
	manifestSuffix = ".json"
)

// nameTime is the layout of the time in the name of a backup.
const nameTime = "20060102-150405"

// fileName matches the files of a backup, whose name has a number and the time of its start. The number orders the
// backups, because the clocks of the leaders may differ.
var fileName = regexp.MustCompile(`^((\d{6,18})_(\d{8}-\d{6}))\.(rdb|json)$`)

// Manifest describes a snapshot. Repositories store it in JSON, so fields may only be added.
type Manifest struct {
	Name string `json:"name"`
	// GroupID is shard.Copy.GroupID of the group that has taken the backup.
	GroupID uint64 `json:"group_id"`
	// Shards is the number of shards among which that group divides the slots, or 0 if it is no cluster.
	Shards int `json:"shards,omitempty"`
	// The snapshot has each write from before Started, and none from after Finished. Both are whole seconds.
	Started  time.Time `json:"started"`
	Finished time.Time `json:"finished"`

	Bytes  int64  `json:"bytes"`
	SHA256 string `json:"sha256"`
	Keys   int64  `json:"keys"`

	// These fields tell what a server needs to load the snapshot.

	MemoryBytes int64    `json:"memory_bytes"`
	Databases   int      `json:"databases"`
	Modules     []string `json:"modules"`
}

// Backup is a snapshot whose upload has ended.
type Backup struct {
	// Manifest has only the name and the times if the file cannot be read.
	Manifest
	// Damage is the reason why the backup cannot be restored, or "". A listing does not read the snapshot itself.
	Damage string

	number int64
}

// Catalog is the content of a repository.
type Catalog struct {
	Backups []Backup // oldest first

	files []file
}

// file is a snapshot or a manifest.
type file struct {
	name   string
	backup string
	number int64
	time   time.Time
	bytes  int64
}

// Target selects a backup. The zero value selects the newest.
type Target struct {
	Name string    // of the backup
	Time time.Time // after which the backup must have no write
}

// Newest returns the newest backup whose manifest can be read, or nil. The repository belongs to that backup's group.
func (c Catalog) Newest() *Backup {
	for _, b := range slices.Backward(c.Backups) {
		if b.SHA256 != "" {
			return &b
		}
	}
	return nil
}

// Choose returns the newest backup that fits a target. It fails rather than go back further than the operator expects.
func (c Catalog) Choose(t Target) (Backup, error) {
	fitting := slices.DeleteFunc(slices.Clone(c.Backups), func(b Backup) bool {
		return t.Name != "" && b.Name != t.Name || !t.Time.IsZero() && b.Finished.After(t.Time)
	})
	switch {
	case len(c.Backups) == 0:
		return Backup{}, errors.New("the repository has no backup: run cairn shard backup create")
	case len(fitting) == 0:
		return Backup{}, fmt.Errorf("no backup fits the target: the oldest is %s, and the newest is %s",
			c.Backups[0], c.Backups[len(c.Backups)-1])
	}
	chosen := fitting[len(fitting)-1]
	if chosen.Damage != "" {
		return Backup{}, fmt.Errorf("backup %s is damaged, because %s", chosen.Name, chosen.Damage)
	}
	return chosen, nil
}

// String describes a backup to operators.
func (b Backup) String() string {
	return fmt.Sprintf("%s (finished at %s, keys: %d)", b.Name, b.Finished.UTC().Format(time.RFC3339), b.Keys)
}

// BeforeCollapse returns the newest intact backup that is older than b, and has more than ten times the keys of each
// later backup up to b. It returns nil if there is none. The data may have been lost since that backup.
func (c Catalog) BeforeCollapse(b Backup) *Backup {
	most := b.Keys
	for _, older := range slices.Backward(c.Backups) {
		if older.number >= b.number || older.Damage != "" {
			continue
		}
		if older.Keys/collapseFactor > most || most == 0 && older.Keys > 0 {
			return &older
		}
		most = max(most, older.Keys)
	}
	return nil
}

// expired returns the files that are older than the last keep intact backups, with the manifests first. It spares each
// backup before a collapse, so that the backups of an emptied database never displace all others. It also spares a
// backup whose manifest cannot be read, because that may be such a backup, and the error may pass.
func (c Catalog) expired(keep int) (names []string) {
	intact := slices.DeleteFunc(slices.Clone(c.Backups), func(b Backup) bool { return b.Damage != "" })
	if len(intact) < keep {
		return nil
	}
	spared := map[string]bool{}
	for _, b := range c.Backups {
		spared[b.Name] = b.SHA256 == ""
	}
	for b := c.BeforeCollapse(intact[len(intact)-1]); b != nil; b = c.BeforeCollapse(*b) {
		spared[b.Name] = true
	}
	for _, suffix := range []string{manifestSuffix, snapshotSuffix} {
		for _, f := range c.files {
			if f.number < intact[len(intact)-keep].number && !spared[f.backup] && f.name == f.backup+suffix {
				names = append(names, f.name)
			}
		}
	}
	return names
}

// nextNumber returns the number of the next backup. An attempt that has failed has used that number too.
func (c Catalog) nextNumber() int64 {
	if len(c.Backups) == 0 {
		return 1
	}
	return c.Backups[len(c.Backups)-1].number + 1
}

// unfinished returns the snapshots that failed attempts have left.
func (c Catalog) unfinished() (names []string) {
	for _, f := range c.files {
		if f.number == c.nextNumber() {
			names = append(names, f.name)
		}
	}
	return names
}

func nameOf(number int64, started time.Time) string {
	return fmt.Sprintf("%06d_%s", number, started.UTC().Format(nameTime))
}

// parseListing parses lines of the form NAME;BYTES. It ignores the files that belong to no backup.
func parseListing(listing string) (files []file) {
	for line := range strings.Lines(listing) {
		name, size, _ := strings.Cut(strings.TrimSpace(line), ";")
		match := fileName.FindStringSubmatch(name)
		if match == nil {
			continue
		}
		f := file{name: name, backup: match[1]}
		f.number, _ = strconv.ParseInt(match[2], 10, 64) // the pattern admits only numbers that fit
		f.time, _ = time.Parse(nameTime, match[3])       // it is only shown
		f.bytes, _ = strconv.ParseInt(size, 10, 64)      // a wrong size marks the backup as damaged
		files = append(files, f)
	}
	slices.SortFunc(files, func(a, b file) int {
		return cmp.Or(cmp.Compare(a.number, b.number), cmp.Compare(a.name, b.name))
	})
	return files
}

// newCatalog combines the files with the manifests that could be read, which are one on each line.
func newCatalog(files []file, manifests string) Catalog {
	byName := map[string]Manifest{}
	for line := range strings.Lines(manifests) {
		var m Manifest
		if json.Unmarshal([]byte(line), &m) == nil && m.SHA256 != "" {
			byName[m.Name] = m
		}
	}
	sizes := map[string]int64{}
	for _, f := range files {
		sizes[f.name] = f.bytes
	}
	c := Catalog{files: files}
	for _, f := range files {
		if !f.isManifest() {
			continue
		}
		m, isReadable := byName[f.backup]
		b := Backup{Manifest: m, number: f.number}
		switch size, exists := sizes[f.backup+snapshotSuffix]; {
		case !isReadable:
			b.Manifest = Manifest{Name: f.backup, Started: f.time, Finished: f.time}
			b.Damage = "its manifest cannot be read"
		case !exists:
			b.Damage = "its snapshot is missing"
		case size != m.Bytes:
			b.Damage = fmt.Sprintf("its snapshot has %d bytes instead of %d", size, m.Bytes)
		}
		c.Backups = append(c.Backups, b)
	}
	return c
}

func (f file) isManifest() bool { return f.name == f.backup+manifestSuffix }
