package datadir

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Labels
//
// A label is a small file in a data directory that says what the data is worth. The agent writes it whenever it has
// found that out from a server that runs on this very directory, and stores a duplicate with its own state. A directory
// is familiar if the two are equal. If either volume is mounted late, swapped or rolled back, they differ, and the
// data is kept.

// Worth describes whether a shard can do without the data of a copy.
type Worth string

const (
	// Redundant data has no acknowledged write that the leader of the label's epoch lacks, and the copy acknowledges
	// none that a later leader may lack. Only a recovery breaks that promise.
	Redundant Worth = "redundant"
	// Unique data may have such writes: the copy leads asynchronously, or the agent has not examined it.
	Unique Worth = "unique"
)

// Label is the content of a label. The zero value stands for a label that is missing, or cannot be read.
type Label struct {
	ID    string      `json:"id"` // random, and new at each change
	Epoch shard.Epoch `json:"epoch"`
	Worth Worth       `json:"worth"`
}

// Proof returns nil if the data in a familiar directory is redundant, and otherwise the reason to keep it.
type Proof func(Label) error

// WorthOfLeader returns the worth of the data of a copy that is about to lead.
func WorthOfLeader(c shard.Copy) Worth {
	if c.Mode.Async {
		return Unique
	}
	return Redundant
}

// RedundantAt is the usual proof, for a copy that has accepted an epoch.
func RedundantAt(accepted shard.Epoch) Proof {
	return func(l Label) error {
		switch {
		case l.Worth != Redundant:
			return errors.New("it may have writes that no other copy has")
		case l.Epoch > accepted:
			return fmt.Errorf("it is from epoch %d, which the agent does not remember", l.Epoch)
		case l.Epoch.Recoveries() < accepted.Recoveries():
			return errors.New("the shard was recovered from another copy")
		}
		return nil
	}
}

// Check returns nil if Discard would delete the data, and otherwise the reason why it would keep it.
func (d *Dir) Check(proof Proof) error {
	switch l := d.Label(); {
	case l == Label{}:
		return errors.New("it has no label that tells what it holds")
	case l != d.written.Load():
		return errors.New("it is not the directory that the agent has last used")
	default:
		return proof(l)
	}
}

// Label reads the label of the directory that is there now.
func (d *Dir) Label() Label { return readLabel(d.labelFile()) }

// Reconciled returns shard.Divergence.Reconciled, which is the epoch of the label that the agent has last written. It
// does not touch the disk.
func (d *Dir) Reconciled() shard.Epoch { return d.written.Load().Epoch }

// HasWritten reports whether the agent's latest label has this epoch and worth. It does not touch the disk.
func (d *Dir) HasWritten(e shard.Epoch, w Worth) bool {
	written := d.written.Load()
	return written.Epoch == e && written.Worth == w
}

// IsFamiliar reports whether the directory is the one that the agent has last labelled. That is also assumed if neither
// has a label, as after an upgrade from version 0.4.
func (d *Dir) IsFamiliar() bool { return d.Label() == d.written.Load() }

// HasOtherData reports whether the directory is known to have other files than those that the agent has labelled. A
// label that cannot be read or written proves nothing, because the disk may only be failing.
func (d *Dir) HasOtherData() bool {
	written, found := d.written.Load(), d.Label()
	isKnown := found != Label{} || !disk.Exists(d.labelFile())
	return written != Label{} && found != written && isKnown && d.HasFiles()
}

// SetLabel records durably what the data is worth at an epoch. The caller must have examined the directory that is
// there now. It must call SetLabel with Unique before the copy can acknowledge a write alone.
//
// A full disk must not prevent a failover. So if the label cannot be written, it is removed, which needs no space.
func (d *Dir) SetLabel(e shard.Epoch, w Worth) {
	if d.HasWritten(e, w) && d.IsFamiliar() {
		return
	}
	l := Label{ID: rand.Text(), Epoch: e, Worth: w}
	err := writeLabel(d.labelFile(), l)
	if err == nil {
		err = writeLabel(d.writtenFile(), l)
	}
	if err == nil {
		d.remember(l)
		return
	}
	if d.written.Load() != (Label{}) { // the caller may repeat the call many times
		d.cfg.Log.Warn("cannot label the data directory, so its data will not be deleted", "error", err)
	}
	_ = errors.Join(removeDurably(d.labelFile()), d.ForgetLabel()) // a server cannot write to such a disk either
}

// Claim labels the directory on which a server is about to start, unless it has the agent's label already. wasEmpty
// reports that HasFiles was false before the agent prepared that start. Afterwards, IsFamiliar tells whether another
// volume has been mounted over the files of the server.
func (d *Dir) Claim(e shard.Epoch, wasEmpty bool) {
	if wasEmpty {
		d.SetLabel(e, Redundant)
	} else if !d.IsFamiliar() || d.Label() == (Label{}) {
		d.SetLabel(e, Unique)
	}
}

// ForgetLabel ends the agent's knowledge of the directory, so that no proof holds for it.
func (d *Dir) ForgetLabel() error {
	d.remember(Label{})
	return removeDurably(d.writtenFile())
}

func (d *Dir) remember(l Label) { d.written.Update(func(written *Label) { *written = l }) }

func (d *Dir) labelFile() string { return filepath.Join(d.cfg.Path, d.cfg.LabelFile) }

func (d *Dir) writtenFile() string { return filepath.Join(d.cfg.StateDir, "label.json") }

func readLabel(path string) (l Label) {
	text, err := os.ReadFile(path)
	if err != nil || json.Unmarshal(text, &l) != nil {
		return Label{}
	}
	return l
}

func writeLabel(path string, l Label) error {
	text, err := json.Marshal(l)
	if err != nil {
		return err
	}
	_, err = disk.WriteFile(path, string(text)+"\n")
	return err
}

func removeDurably(path string) error {
	if !disk.Exists(path) {
		return nil
	}
	return errors.Join(disk.RemoveFile(path), disk.SyncDir(filepath.Dir(path)))
}
