package backup

import (
	"context"
	"fmt"
	"regexp"
	"slices"
)

// Retention with pgBackRest
//
// pgBackRest counts a backup with damaged pages like any other, and by default it expires old backups as soon as it has
// taken a new one. So the agent turns that off, and expires in a separate step, in which damaged backups do not count.

// keepAllWAL is the highest value of retention-archive.
const keepAllWAL = 9999999

// expiryIsOff matches the help for expire-auto if the operator has turned that option off, in whatever file.
var expiryIsOff = regexp.MustCompile(`(?m)^current: (n|false)$`)

// Expire applies the operator's retention, after it has deleted the damaged backups that would count for it.
func (p pgBackRest) Expire(ctx context.Context) error {
	help, err := run(ctx, "pgbackrest help", "/", p.argv("help", "backup", "expire-auto")...)
	if err != nil || expiryIsOff.Match(help) {
		return err
	}
	stanza, err := p.readInfo(ctx)
	if err != nil {
		return err
	}
	redundant, mayExpire := planExpiry(stanza.Backup)
	if !mayExpire {
		return nil
	}
	for _, b := range redundant {
		// The command also expires WAL, and would count the remaining damaged backups for that.
		keepWAL := fmt.Sprintf("--repo%d-retention-archive=%d", b.Database.Repo, keepAllWAL)
		_, err := p.run(ctx, "expire", "--set="+b.Label, fmt.Sprint("--repo=", b.Database.Repo), keepWAL)
		if err != nil {
			return err
		}
	}
	_, err = p.run(ctx, "expire")
	return err
}

// planExpiry returns the damaged full backups that must be deleted before the retention applies. These are the ones
// between two intact full backups: the older one and the WAL restore the same times. A damaged backup without an older
// intact one may stay, because it expires first. mayExpire is false if a damaged backup would push out an intact one,
// but is too new to be deleted. backups is sorted by age.
func planExpiry(backups []stanzaBackup) (redundant []stanzaBackup, mayExpire bool) {
	for i, b := range backups {
		isIntactFull := func(other stanzaBackup) bool {
			return other.Type == "full" && !other.Error && other.Database == b.Database
		}
		switch {
		case b.Type != "full" || !b.Error || !slices.ContainsFunc(backups[:i], isIntactFull):
		case slices.ContainsFunc(backups[i:], isIntactFull):
			redundant = append(redundant, b)
		case b.Database == backups[len(backups)-1].Database: // otherwise an upgrade has ended that series
			return nil, false
		}
	}
	return redundant, true
}
