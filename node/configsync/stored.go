package configsync

import (
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/meta/rollout"
)

// Each document has a directory in the store, config/NAME, with these files and the state of its File receivers.
const (
	stableFile = "stable.json" // the last stable version, used if `sys` is unreachable at startup
	// deliveredFile is an empty marker that exists once a version may have reached the receivers. Receivers in other
	// processes keep their version when the node restarts, so the node must remember that a rollback has something to
	// undo.
	deliveredFile = "delivered"
)

func (d *Delivery) path(document, file string) string {
	return filepath.Join(d.cfg.StoreDir, "config", document, file)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func writeState(path string, content []byte) error {
	if err := platform.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	return platform.WriteFile(path, content, 0o600)
}

// store keeps an applied version for the next start, if it is stable, which means that no rollout is trying it out. A
// version that is still being tried out may be what crashes the node.
func (d *Delivery) store(t *metapb.DocumentTarget) {
	v := d.current(t.Name)
	if t.OpId != 0 || v.Number != t.Version || v.stored {
		return
	}
	raw, err := json.Marshal(v)
	if v.Number == 0 {
		err = os.RemoveAll(d.path(t.Name, stableFile))
	} else if err == nil {
		err = writeState(d.path(t.Name, stableFile), raw)
	}
	v.stored = err == nil
	if err != nil {
		d.cfg.Logger.Warn("cannot store a document for the next start", "document", t.Name, "error", err)
	}
}

// load returns the stored version of a document, or nil.
func (d *Delivery) load(name string) *version {
	v := &version{}
	raw, err := os.ReadFile(d.path(name, stableFile))
	if err == nil {
		err = json.Unmarshal(raw, v)
	}
	if err == nil {
		v.parsed, err = rollout.ParseDocument(v.Text)
	}
	if err != nil {
		return nil
	}
	return v
}

func (d *Delivery) storedNames() (names []string) {
	dirs, _ := os.ReadDir(filepath.Join(d.cfg.StoreDir, "config")) // the directory may not exist
	for _, dir := range dirs {
		names = append(names, dir.Name())
	}
	return names
}

// storedTargets returns targets for the stable versions on disk.
func (d *Delivery) storedTargets() *metapb.Targets {
	t := &metapb.Targets{}
	for _, name := range d.storedNames() {
		if v := d.load(name); v != nil {
			t.Documents = append(t.Documents, &metapb.DocumentTarget{
				Name:     name,
				Version:  v.Number,
				Features: v.Features,
			})
		}
	}
	return t
}

// forgetDeleted forgets the documents that no longer exist.
func (d *Delivery) forgetDeleted(t *metapb.Targets) {
	deleted := func(name string) bool {
		return !slices.ContainsFunc(t.Documents, func(t *metapb.DocumentTarget) bool { return t.Name == name })
	}
	d.withLock(func() { maps.DeleteFunc(d.documents, func(name string, _ *version) bool { return deleted(name) }) })
	for _, name := range d.storedNames() {
		if deleted(name) {
			_ = os.RemoveAll(d.path(name, "")) // tried again with the next targets
		}
	}
}
