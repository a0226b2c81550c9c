package archive

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/pages"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// damageFile is in the agent's directory of the copy, where it outlasts a rewind. It has a pages.Damage in JSON.
const damageFile = "damage.json"

// damageRecord remembers the damaged pages that were found in a copy, and reports them to Cairn. Only reading a
// page again removes it from the record. So the report outlasts restarts, failovers and good backups of other copies,
// and it ends whichever way the operator has repaired the damage. It is safe for concurrent use.
type damageRecord struct {
	local *local.Instance
	mu    sync.Mutex // held while the file is read and replaced
}

// ReviewDamage reads the pages that are known to be damaged, and updates the copy's status.
func (k *Keeper) ReviewDamage(ctx context.Context) error {
	_, err := k.damage.update(ctx, nil /* found */)
	return err
}

// RecordDamage adds pages to those that are known to be damaged, and updates the copy's status.
func (k *Keeper) RecordDamage(ctx context.Context, found pages.Damage) error {
	_, err := k.damage.update(ctx, found)
	return err
}

// refuseDamagedCopy returns an error if a backup of the copy would be damaged. Each retry would otherwise add a useless
// backup to the repository. It reads all pages, unless the tool does that.
func (k *Keeper) refuseDamagedCopy(ctx context.Context) error {
	var found pages.Damage
	if !k.local.Config().Backup.VerifiesPages() {
		checker, err := pages.NewChecker(ctx, k.local.Server())
		if err == nil {
			found, err = checker.CheckAll(ctx)
		}
		if err != nil && !errors.Is(err, pages.ErrNoChecksums) {
			return fmt.Errorf("verify the data before the backup: %w", err)
		}
	}
	damage, err := k.damage.update(ctx, found)
	if len(damage) > 0 {
		return errors.Join(errors.New(k.damage.describe(damage)), err)
	}
	return err
}

// explainDamagedBackup returns the error for a backup of this copy in which the tool has found damage. It looks for the
// same damage in the copy, because the fault may also have been in the tool's reads.
func (k *Keeper) explainDamagedBackup(ctx context.Context, name string) error {
	files, err := k.local.Repository().DamagedFiles(ctx, name)
	var suspects pages.Damage
	for _, file := range files[:min(len(files), maxSuspectFiles)] {
		suspects = append(suspects, pages.Page{File: file})
	}
	damage, updateErr := k.damage.update(ctx, suspects)
	if len(damage) == 0 {
		return errors.Join(fmt.Errorf("backup %s is damaged, but the agent finds no damage in this copy: "+
			"check the machine's disk and memory, and take another backup", name), err, updateErr)
	}
	return errors.Join(fmt.Errorf("backup %s is damaged, because %s", name, k.damage.describe(damage)), updateErr)
}

// update adds suspects to the record, and keeps only the pages that are damaged now. It returns those pages.
func (r *damageRecord) update(ctx context.Context, suspects pages.Damage) (pages.Damage, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.local.State().HasData() { // the record stays, because the data may return
		r.report(nil)
		return nil, nil
	}
	known, err := r.read()
	if err != nil {
		return nil, err
	}
	suspects = slices.DeleteFunc(suspects, func(s pages.Page) bool {
		return slices.ContainsFunc(known, func(k pages.Page) bool { return k.File == s.File })
	})
	damage, err := r.recheck(ctx, slices.Concat(known, suspects))
	if err != nil {
		return nil, err
	}
	r.report(damage)
	if slices.Equal(damage, known) {
		return damage, nil
	}
	text, err := json.Marshal(damage)
	if err == nil {
		_, err = disk.WriteFile(r.path(), string(text)+"\n")
	}
	return damage, err
}

func (r *damageRecord) path() string { return filepath.Join(r.local.Dir(), damageFile) }

func (r *damageRecord) read() (damage pages.Damage, _ error) {
	text, err := os.ReadFile(r.path())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(text, &damage); err != nil {
		return nil, fmt.Errorf("%s cannot be read (%w): delete it, and take a full backup", r.path(), err)
	}
	return damage, nil
}

func (r *damageRecord) recheck(ctx context.Context, suspects pages.Damage) (pages.Damage, error) {
	if len(suspects) == 0 {
		return nil, nil
	}
	checker, err := pages.NewChecker(ctx, r.local.Server())
	if errors.Is(err, pages.ErrNoChecksums) { // other data has replaced the copy
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return checker.Recheck(ctx, suspects)
}

func (r *damageRecord) report(damage pages.Damage) {
	text := ""
	if len(damage) > 0 {
		text = r.describe(damage)
	}
	r.local.Warnings().Set(local.TopicDamage, text)
}

func (r *damageRecord) describe(damage pages.Damage) string {
	return fmt.Sprintf("the data of this copy is damaged (%s): if it is the primary, run cairn shard transfer %s; "+
		"then run %s", damage, r.local.Name(), r.local.RebuildCommand())
}
