package replace

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// The plan of a restore
//
// Each restore adds a branch to the archive. A target time means the database as its clients saw it at that time, which
// may be on a branch that a later restore has abandoned. History files have no times, so a restore leaves a comment in
// them. PostgreSQL copies the comment to the history of every later timeline:
//
//	1	0/3000148	no recovery target specified
//	# abandoned timeline 3
//	# restored by cairn-postgres at 2026-03-01T12:00:00Z
//	2	0/50001C0	no recovery target specified

const (
	restoreComment   = "# restored by cairn-postgres at "
	abandonedComment = "# abandoned timeline " // missing if the restore was not in place
)

// timelineOption names the timeline to follow, for a restore that has no present data to ask.
const timelineOption = "timeline"

// takeOverOption lets a group restore another database from the repository to which the group itself archives.
const takeOverOption = "take-over-repository"

// backupOption names the backup to restore. allowDamageOption accepts a result that is known to be damaged.
const (
	backupOption      = "backup"
	allowDamageOption = "allow-damage"
)

// assumeCompleteOption accepts a result of --latest that may end at a gap; see checkEndIsKnown.
const assumeCompleteOption = "assume-complete"

// restoreTarget is the point at which the replay stops. The zero value is the end of the archive.
type restoreTarget struct {
	time time.Time // commits up to and including this time are replayed
	lsn  uint64    // records that start before this LSN are replayed

	timeline       shard.Epoch // see timelineOption; usually 0
	backup         string      // see backupOption; usually empty
	allowDamage    bool
	assumeComplete bool
}

// restoreFacts are the input of planRestore.
type restoreFacts struct {
	info      backup.Info
	histories map[shard.Epoch]string // the archive's history files that were read; "" for one that it lacks
	// present is the branch of the shard's latest primary, or zero if the repository is that of another database. Its
	// History is empty if only the number is known.
	present wal.Source
	gaps    []wal.ArchiveGap
	// flushed is the position of the running primary, up to which it has just archived its WAL. It is 0 if that has
	// failed, or was not tried. Then only checkNothingIsLost compares the result with the present data.
	flushed uint64
}

// unreadHistory is the error with which planRestore asks for one more of restoreFacts.histories. An archive may have
// hundreds of them, and a plan needs few.
type unreadHistory shard.Epoch

func (t unreadHistory) Error() string {
	return fmt.Sprintf("the history of timeline %d was not read", uint64(t))
}

// parseRestoreOptions parses shard.Replacement.Options.
func parseRestoreOptions(options map[string]string) (target restoreTarget, takeOver bool, err error) {
	targets := 0
	for _, name := range slices.Sorted(maps.Keys(options)) {
		switch value := options[name]; name {
		case "to-time":
			targets++
			target.time, err = time.Parse(time.RFC3339, value)
		case "to-lsn":
			targets++
			target.lsn = wal.ParseLSN(value)
			if target.lsn == 0 {
				err = fmt.Errorf("%q is not an LSN such as 0/3000148", value)
			}
		case "latest":
			targets++
		case timelineOption:
			number, parseErr := strconv.ParseUint(value, 10, 32)
			target.timeline = shard.Epoch(number)
			if parseErr != nil || number == 0 {
				err = fmt.Errorf("%q is not the number of a timeline", value)
			}
		case backupOption:
			target.backup = value
		case allowDamageOption:
			target.allowDamage, err = parseSwitch(value)
		case assumeCompleteOption:
			target.assumeComplete, err = parseSwitch(value)
		case takeOverOption:
			takeOver, err = parseSwitch(value)
		default:
			err = fmt.Errorf("unknown option (valid options: %s, %s, %s, %s, %s)",
				allowDamageOption, assumeCompleteOption, backupOption, takeOverOption, timelineOption)
		}
		if err != nil {
			return target, false, fmt.Errorf("%s: %w", name, err)
		}
	}
	if targets != 1 || target.isLatest() != (options["latest"] == "true") {
		return target, false, errors.New("want exactly one of --to-time, --to-lsn and --latest")
	}
	return target, takeOver, nil
}

func parseSwitch(value string) (bool, error) {
	isOn, err := strconv.ParseBool(value)
	if err != nil {
		return false, fmt.Errorf("%q is neither true nor false", value)
	}
	return isOn, nil
}

func (t restoreTarget) isLatest() bool { return t.lsn == 0 && t.time.IsZero() }

func (t restoreTarget) String() string {
	switch {
	case t.isLatest():
		return "the end of the archive"
	case t.lsn != 0:
		return wal.FormatLSN(t.lsn)
	}
	return t.time.UTC().Format(time.RFC3339Nano)
}

// planRestore chooses the timeline and the backup for a target. It does no I/O.
func planRestore(f restoreFacts, target restoreTarget) (plan durable.RestorePlan, err error) {
	plan.NewestTimeline, err = f.newestTimeline()
	if err != nil {
		return plan, err
	}
	if target.isLatest() {
		plan.MinEnd = f.flushed
	}
	if target.timeline != 0 && target.timeline != f.present.Timeline {
		f.present = wal.Source{Timeline: target.timeline}
		f.gaps = nil
	}
	latest, err := f.latestBranch(plan.NewestTimeline)
	if err != nil {
		return plan, err
	} else if target.timeline != 0 && latest.Timeline != target.timeline {
		return plan, fmt.Errorf("the archive has no timeline %d", target.timeline)
	}
	branch, err := f.branchAt(latest, target.time)
	if err != nil {
		return plan, err
	}
	b, err := chooseBackup(f.info.Backups, branch, target)
	if err != nil {
		return plan, err
	}
	plan.Backup = b.Name
	plan.Bytes = b.Bytes
	plan.Timeline = branch.Timeline
	if branch.Timeline != latest.Timeline { // nothing more is known about a branch that a restore has abandoned
		return plan, nil
	}
	if wal.ForkLSN(branch.History, branch.Timeline, wal.SegmentTimeline(f.info.NewestSegment)) != 0 {
		plan.NewestSegment = f.info.NewestSegment
	}
	for _, g := range f.gaps {
		if g.Foreign && g.To > uint64(b.StartLSN) {
			plan.MaxEnd = min(cmp.Or(plan.MaxEnd, g.From), g.From)
		}
	}
	if plan.MaxEnd != 0 && (target.isLatest() || target.lsn > plan.MaxEnd) {
		return plan, foreignWALError(plan.MaxEnd)
	}
	return plan, f.useArchivedTimeline(&plan, branch)
}

// checkEnd refuses a replay that has ended outside the bounds of the plan.
func checkEnd(p durable.RestorePlan, lsn uint64) error {
	switch {
	case p.MaxEnd != 0 && lsn > p.MaxEnd:
		return foreignWALError(p.MaxEnd)
	case lsn < p.MinEnd:
		return lossError(lsn, p.MinEnd)
	}
	return nil
}

func foreignWALError(after uint64) error {
	return advisedError{
		fmt.Errorf("after %s, the archive has the WAL of another server than the primary", wal.FormatLSN(after)),
		"take a new backup, or give up all later commits with --to-lsn " + wal.FormatLSN(after),
	}
}

func (f restoreFacts) history(t shard.Epoch) (string, error) {
	history, ok := f.histories[t]
	if !ok {
		return "", unreadHistory(t)
	}
	return history, nil
}

// ownBackups returns the backups since the last major upgrade.
func (f restoreFacts) ownBackups() []backup.Backup {
	return slices.DeleteFunc(slices.Clone(f.info.Backups), func(b backup.Backup) bool {
		return cmp.Or(b.SystemID, f.info.SystemID) != f.info.SystemID
	})
}

// newestTimeline returns the highest timeline of which the archive has a segment or a history file.
func (f restoreFacts) newestTimeline() (shard.Epoch, error) {
	newest := max(1, wal.SegmentTimeline(f.info.NewestSegment))
	for _, b := range f.ownBackups() {
		newest = max(newest, shard.Epoch(b.Timeline))
	}
	for t := newest + 1; t <= newest+archive.MaxTimelineGap; t++ {
		if history, err := f.history(t); err != nil {
			return 0, err
		} else if history != "" {
			newest = t
		}
	}
	return newest, nil
}

// latestBranch returns the branch of the last primary. Only without a present branch is that the archive's newest one.
func (f restoreFacts) latestBranch(newest shard.Epoch) (wal.Source, error) {
	if f.present.History != "" {
		f.present.SystemID = f.info.SystemID
		return f.present, nil
	}
	limit := cmp.Or(f.present.Timeline, newest)
	branch, err := f.branchUpTo(limit)
	if err != nil {
		return branch, err
	}
	if branch.Timeline < newest && newest <= limit && f.histories[newest] == "" {
		return branch, fmt.Errorf("the archive lacks the history of its timeline %d: "+
			"to give up that timeline, add --option %s=%d", newest, timelineOption, branch.Timeline)
	}
	backups := f.ownBackups()
	if f.present.Timeline != 0 || len(backups) == 0 {
		return branch, nil
	}
	last := backups[len(backups)-1]
	if restored, _ := lastRestore(branch.History); !branch.DescendsFrom(last) && restored.Before(last.Started) {
		return branch, fmt.Errorf("the archive's newest timeline %d does not continue backup %s of timeline %d: "+
			"name the timeline of the last primary with --option %s=NUMBER",
			branch.Timeline, last.Name, last.Timeline, timelineOption)
	}
	return branch, nil
}

// branchUpTo returns the highest timeline that was used and archived, up to a limit.
func (f restoreFacts) branchUpTo(limit shard.Epoch) (wal.Source, error) {
	for t := limit; t > 1; t-- {
		if history, err := f.history(t); err != nil || history != "" && history != wal.Placeholder {
			return wal.Source{SystemID: f.info.SystemID, Timeline: t, History: history}, err
		}
	}
	return wal.Source{SystemID: f.info.SystemID, Timeline: 1}, nil
}

// branchAt goes back from the latest branch to the one that was in use at a time. The zero time selects the latest.
func (f restoreFacts) branchAt(branch wal.Source, at time.Time) (_ wal.Source, err error) {
	for err == nil && !at.IsZero() {
		restored, abandoned := lastRestore(branch.History)
		if !restored.After(at) {
			break
		}
		branch, err = f.branchUpTo(min(cmp.Or(abandoned, branch.Timeline), branch.Timeline-1))
	}
	return branch, err
}

// useArchivedTimeline limits a plan to the newest timeline of its branch whose history the archive has, because
// PostgreSQL reads the history from there. The file may be missing since a failover, or be that of another server.
func (f restoreFacts) useArchivedTimeline(plan *durable.RestorePlan, latest wal.Source) error {
	ours := wal.Branch{Timeline: latest.Timeline, History: latest.History}
	for ; plan.Timeline > 1; plan.Timeline-- {
		t := plan.Timeline
		if ours.End(t) == 0 {
			continue
		}
		if history, err := f.history(t); err != nil {
			return err
		} else if slices.Equal(forks(history), forks(ours.HistoryOf(t))) {
			break
		}
	}
	if fork := ours.End(plan.Timeline); plan.Timeline != latest.Timeline {
		plan.MaxEnd = min(cmp.Or(plan.MaxEnd, fork), fork)
	}
	return nil
}

// forks returns the positions at which the ancestors in a history file end.
func forks(history string) (ends []shard.Position) {
	for line := range strings.Lines(history) {
		var ancestor shard.Epoch
		var lsn string
		if _, err := fmt.Sscan(line, &ancestor, &lsn); err == nil {
			ends = append(ends, shard.Position{Epoch: ancestor, Offset: wal.ParseLSN(lsn)})
		}
	}
	return ends
}

// lastRestore returns when the branch with this history began, or the zero time for the first branch. abandoned is the
// timeline that the shard had until then, or 0 if it is unknown.
func lastRestore(history string) (at time.Time, abandoned shard.Epoch) {
	previous := ""
	for line := range strings.Lines(history) {
		if text, ok := strings.CutPrefix(line, restoreComment); ok {
			at, _ = time.Parse(time.RFC3339, strings.TrimSpace(text)) // markRestored has written it
			abandoned = 0
			_, _ = fmt.Sscanf(previous, abandonedComment+"%d", &abandoned) // the line is optional
		}
		previous = line
	}
	return at, abandoned
}

// chooseBackup returns the backup from which a restore starts. That is a damaged one only if the operator allows it,
// and no intact one reaches the target. backups is sorted by age.
func chooseBackup(backups []backup.Backup, branch wal.Source, target restoreTarget) (backup.Backup, error) {
	if target.backup != "" {
		i := slices.IndexFunc(backups, func(b backup.Backup) bool { return b.Name == target.backup })
		if i < 0 {
			return backup.Backup{}, fmt.Errorf("the repository has no backup %s: "+
				"list the backups with cairn shard backup ls", target.backup)
		}
		backups = backups[i : i+1]
	}
	intact := slices.DeleteFunc(slices.Clone(backups), func(b backup.Backup) bool { return b.Damaged })
	if b, err := newestBackupBefore(intact, branch, target); err == nil {
		return b, nil
	}
	b, err := newestBackupBefore(backups, branch, target)
	if err == nil && b.Damaged && !target.allowDamage {
		return b, advisedError{
			fmt.Errorf("backup %s is damaged, and the restore has no intact one to start from", b.Name),
			"to restore it with its damage, add --option " + allowDamageOption + "=true",
		}
	}
	return b, err
}

// skippedBackup returns the name of the newest backup if that is damaged, and another one was chosen.
func skippedBackup(backups []backup.Backup, chosen string) string {
	if newest := backups[len(backups)-1]; newest.Damaged && newest.Name != chosen {
		return newest.Name
	}
	return ""
}

// newestBackupBefore returns the newest backup of a branch that ends before the target.
func newestBackupBefore(backups []backup.Backup, branch wal.Source, target restoreTarget) (backup.Backup, error) {
	backups = slices.DeleteFunc(slices.Clone(backups), func(b backup.Backup) bool { return !branch.DescendsFrom(b) })
	if len(backups) == 0 {
		return backup.Backup{}, fmt.Errorf("the repository has no backup that leads to timeline %d: "+
			"list the backups with cairn shard backup ls", branch.Timeline)
	}
	for i, b := range slices.Backward(backups) {
		end := b.Finished
		if i > 0 { // the time may be rounded down, so prefer an older backup if in doubt
			end = end.Add(time.Second)
		}
		if target.isLatest() || target.lsn >= uint64(b.StopLSN) || !target.time.Before(end) {
			return b, nil
		}
	}
	return backup.Backup{}, fmt.Errorf("%s is before the end of the first backup: choose a target after %s, or LSN %s",
		target, backups[0].Finished.UTC().Format(time.RFC3339), wal.FormatLSN(uint64(backups[0].StopLSN)))
}
