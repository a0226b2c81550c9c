package delivery

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/renameio/v2"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/config"
	"github.com/cairndb/cairn/node/systable"
	"github.com/cairndb/cairn/shard"
)

// version is a version of a document with the features that are switched on. Its exported fields are stored.
type version struct {
	Number   uint64
	Text     string
	Features []string

	parsed *config.Document
	stored bool
}

// noVersion returns the version of a document that was never rolled out.
func noVersion() *version { return &version{parsed: &config.Document{}} }

// current returns the version of a document that the receivers have.
func (d *Delivery) current(name string) *version {
	d.mu.Lock()
	defer d.mu.Unlock()
	if v := d.documents[name]; v != nil {
		return v
	}
	return noVersion()
}

// apply gives a target to all receivers of its document. If one of them refuses a version that is being tried out, all return to the one that they had.
func (d *Delivery) apply(t *metapb.DocumentTarget) {
	var needed bool
	var before *metapb.DocumentStatus
	if d.update(func() { needed, before = d.core.Needs(t), d.core.Status(t) }); !needed && !d.mustUndo(t, before) {
		d.store(t)
		return
	}
	v, err := d.fetch(t)
	if err == nil && t.Version > 0 {
		d.mark(t.Name, true)
	}
	if err == nil {
		err = d.configure(t.Name, v)
	}
	if err == nil && t.Version == 0 {
		d.mark(t.Name, false)
	}
	if err == nil {
		d.update(func() {
			d.core.OnApplied(t)
			d.documents[t.Name] = v
			close(d.changed)
			d.changed = make(chan struct{})
		})
		d.record("applied %s v%d", t.Name, t.Version)
		d.store(t)
		return
	}
	refused, reason := !errors.Is(err, shard.ErrBusy), clip(err.Error())
	if refused && t.OpId != 0 {
		if err := d.configure(t.Name, d.fallback(t.Name)); err != nil {
			reason += "; returning to the previous version failed too: " + clip(err.Error())
		}
	}
	d.update(func() { d.core.OnFailed(t, reason, refused) })
	if refused && reason != before.Pending && d.ctx.Err() == nil {
		d.record("refused %s v%d: %s", t.Name, t.Version, reason)
	}
}

// marker is a file that exists while the receivers may have a version of a document. Those in other processes keep it when the node restarts.
func (d *Delivery) marker(document string) string { return d.path(document) + ".delivered" }

func (d *Delivery) mark(document string, delivered bool) {
	path := d.marker(document)
	var err error
	if delivered {
		err = errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), renameio.WriteFile(path, nil, 0o600))
	} else {
		err = os.RemoveAll(path)
	}
	if err != nil {
		d.cfg.Logger.Warn("cannot record the delivery of a document", "document", document, "error", err)
	}
}

// mustUndo reports whether the first version of a document was delivered before this start, and has been rolled back since.
func (d *Delivery) mustUndo(t *metapb.DocumentTarget, status *metapb.DocumentStatus) bool {
	if t.Version > 0 || status.Refusal != "" {
		return false
	}
	_, err := os.Stat(d.marker(t.Name))
	return err == nil
}

// fallback returns the last version that all receivers took, possibly before this start.
func (d *Delivery) fallback(name string) *version {
	if stored := d.load(name); stored != nil && d.current(name).Number == 0 {
		return stored
	}
	return d.current(name)
}

// fetch returns the version of a target, from `sys` unless the node has it.
func (d *Delivery) fetch(t *metapb.DocumentTarget) (v *version, err error) {
	for _, known := range []*version{d.current(t.Name), d.load(t.Name)} {
		if known != nil && known.Number == t.Version {
			return &version{Number: t.Version, Text: known.Text, Features: t.Features, parsed: known.parsed}, nil
		}
	}
	ctx, cancel := context.WithTimeout(d.ctx, base.RequestTimeout)
	defer cancel()
	record, err := systable.DocumentVersion(ctx, d.cfg.Sys, t.Name, t.Version)
	if err != nil {
		return nil, busy{fmt.Errorf("cannot read it: %w", err)}
	}
	v = &version{Number: t.Version, Text: record.Text, Features: t.Features}
	v.parsed, err = config.Parse(v.Text)
	return v, err
}

// busy is an error after which the node tries again.
type busy struct{ error }

func (busy) Is(target error) bool { return target == shard.ErrBusy }

// configure calls every receiver of a document. A refusal takes precedence over a receiver that is busy.
func (d *Delivery) configure(name string, v *version) (result error) {
	for _, r := range d.cfg.Receivers {
		if r.Document != name {
			continue
		}
		c, secrets, err := d.resolve(v, r)
		if err == nil {
			ctx, cancel := context.WithTimeout(d.ctx, configureTimeout)
			err = r.Configure(ctx, c)
			cancel()
		}
		switch {
		case err == nil || errors.Is(err, errors.ErrUnsupported):
		case errors.Is(err, shard.ErrBusy) || d.ctx.Err() != nil:
			result = busy{errors.New(secrets.Hide(err.Error()))}
		default:
			return errors.New(secrets.Hide(err.Error()))
		}
	}
	return result
}

// resolve returns the configuration of a receiver, and the secrets in it.
func (d *Delivery) resolve(v *version, r Receiver) (shard.Config, config.Secrets, error) {
	settings, secrets, err := v.parsed.Resolve(d.cfg.Host.OwnRecord(), r.Group).WithSecrets(func(name string) (string, error) {
		value, err := os.ReadFile(filepath.Join(d.cfg.StoreDir, "secrets", name))
		if err != nil {
			return "", fmt.Errorf("cannot read the secret %s: %w", name, err)
		}
		return strings.TrimRight(string(value), "\r\n"), nil
	})
	return shard.Config{Version: v.Number, Settings: settings, Features: v.Features}, secrets, err
}

func (d *Delivery) path(document string) string {
	return filepath.Join(d.cfg.StoreDir, "config", document+".json")
}

// store keeps an applied version for the next start, if it is the stable one. A version that is still being tried out may be what crashes the node.
func (d *Delivery) store(t *metapb.DocumentTarget) {
	v := d.current(t.Name)
	if t.OpId != 0 || v.Number != t.Version || v.Number == 0 || v.stored {
		return
	}
	raw, err := json.Marshal(v)
	if err == nil {
		err = errors.Join(os.MkdirAll(filepath.Dir(d.path(t.Name)), 0o700), renameio.WriteFile(d.path(t.Name), raw, 0o600))
	}
	if v.stored = err == nil; err != nil {
		d.cfg.Logger.Warn("cannot store a document for the next start", "document", t.Name, "error", err)
	}
}

// forgetOthers forgets the documents that have been deleted, or whose only rollout was taken back.
func (d *Delivery) forgetOthers(t *metapb.Targets) {
	target := func(name string) *metapb.DocumentTarget {
		if i := slices.IndexFunc(t.Documents, func(t *metapb.DocumentTarget) bool { return t.Name == name }); i >= 0 {
			return t.Documents[i]
		}
		return nil
	}
	d.update(func() {
		maps.DeleteFunc(d.documents, func(name string, _ *version) bool { return target(name) == nil })
	})
	for _, name := range d.storedNames(".json") {
		if t := target(name); t.GetVersion() == 0 && t.GetOpId() == 0 {
			_ = os.Remove(d.path(name)) // tried again with the next targets
		}
	}
	for _, name := range d.storedNames(".json.delivered") {
		if target(name) == nil {
			d.mark(name, false)
		}
	}
}

// storedNames returns the documents that have a file with a suffix.
func (d *Delivery) storedNames(suffix string) (names []string) {
	files, _ := os.ReadDir(filepath.Join(d.cfg.StoreDir, "config")) // there may be none
	for _, f := range files {
		if name, ok := strings.CutSuffix(f.Name(), suffix); ok {
			names = append(names, name)
		}
	}
	return names
}

// load returns the stored version of a document, or nil.
func (d *Delivery) load(name string) *version {
	v := &version{}
	raw, err := os.ReadFile(d.path(name))
	if err == nil {
		err = json.Unmarshal(raw, v)
	}
	if err == nil {
		v.parsed, err = config.Parse(v.Text)
	}
	if err != nil {
		return nil
	}
	return v
}

// storedTargets returns the stable versions from before this start.
func (d *Delivery) storedTargets() *metapb.Targets {
	t := &metapb.Targets{}
	for _, name := range d.storedNames(".json") {
		if v := d.load(name); v != nil {
			t.Documents = append(t.Documents, &metapb.DocumentTarget{Name: name, Version: v.Number, Features: v.Features})
		}
	}
	return t
}

// Watch calls send with the settings that this node has for a document, and again after each change, until send fails or ctx ends. Secrets are not resolved.
func (d *Delivery) Watch(ctx context.Context, name, group string, send func(*clusterpb.WatchConfigResponse) error) error {
	var sent *version
	for changed := d.ready; ; {
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		case <-d.ctx.Done():
			return base.ErrStopped
		}
		d.update(func() { changed = d.changed }) // before reading, so as not to miss a change
		if v := d.current(name); sent == nil || v.Number != sent.Number || !slices.Equal(v.Features, sent.Features) {
			settings := v.parsed.Resolve(d.cfg.Host.OwnRecord(), group)
			if err := send(&clusterpb.WatchConfigResponse{Version: v.Number, Settings: settings.JSON(), Features: v.Features}); err != nil {
				return err
			}
			sent = v
		}
	}
}
