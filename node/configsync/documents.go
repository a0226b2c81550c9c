package configsync

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// version is a version of a document with the features that are switched on. Its exported fields are stored.
type version struct {
	Number   uint64
	Text     string
	Features []string

	parsed  *rollout.Document
	stored  bool
	secrets secretsState // guarded by Delivery.mu
}

// noVersion returns the version of a document that was never rolled out.
func noVersion() *version { return &version{parsed: &rollout.Document{}} }

// current returns the version of a document that the receivers have.
func (d *Delivery) current(name string) *version {
	d.mu.Lock()
	defer d.mu.Unlock()
	if v := d.documents[name]; v != nil {
		return v
	}
	return noVersion()
}

// apply gives a target to all receivers of its document. If one of them refuses it, all receivers return to their
// previous version.
func (d *Delivery) apply(t *metapb.DocumentTarget) {
	var needed bool
	var before *metapb.DocumentStatus
	d.withLock(func() { needed, before = d.core.Needs(t), d.core.Status(t) })
	if !needed && !d.mustUndo(t, before) {
		d.store(t)
		return
	}
	v, err := d.fetch(t)
	fetched := err == nil
	if fetched {
		assert.Debug(v.Number == t.Version, "the receivers get another version than the target")
		v.secrets.values, _ = d.readSecrets(t.Name, v) // configure reports one that is missing
		err = d.configure(t.Name, v, t.OpId != 0)
	}
	if err == nil {
		d.withLock(func() {
			assert.Debug(fetched, "a version counts as applied that could not be read")
			d.core.OnApplied(t)
			d.documents[t.Name] = v
			close(d.changed)
			d.changed = make(chan struct{})
		})
		d.cfg.OnApplied()
		d.recordEvent(t.OpId, clusterpb.Detail_DETAIL_DONE, "applied %s v%d", t.Name, t.Version)
		d.store(t)
		return
	}
	refused, reason := !errors.Is(err, shard.ErrBusy), clip(err.Error())
	previous, appliedSinceStart := d.fallback(t.Name), d.current(t.Name).Number > 0
	// After a restart, a local copy of a shard may become leader even if the target cannot be applied. Apply the
	// version on disk, so that the copy does not serve unconfigured. If a receiver is only busy, wait for it instead,
	// because the other receivers already have the target.
	useStored := !appliedSinceStart && previous.Number > 0 && previous.Number != t.Version &&
		(refused || !fetched) && d.ctx.Err() == nil
	if useStored || refused && (t.OpId != 0 || appliedSinceStart) {
		if err := d.configure(t.Name, previous, false /* trial */); err != nil {
			reason += "; returning to the previous version failed too: " + clip(err.Error())
		}
	}
	d.withLock(func() { d.core.OnFailed(t, reason, refused) })
	if refused && reason != before.Pending && d.ctx.Err() == nil {
		d.recordEvent(t.OpId, clusterpb.Detail_DETAIL_FAILED, "refused %s v%d: %s", t.Name, t.Version, reason)
	}
}

// mustUndo reports whether the first version of a document was delivered before the node restarted, and has been rolled
// back since.
func (d *Delivery) mustUndo(t *metapb.DocumentTarget, status *metapb.DocumentStatus) bool {
	return t.Version == 0 && status.Refusal == "" && exists(d.path(t.Name, deliveredFile))
}

// fallback returns the last version that all receivers accepted, possibly before the node restarted.
func (d *Delivery) fallback(name string) *version {
	if stored := d.load(name); stored != nil && d.current(name).Number == 0 {
		return stored
	}
	return d.current(name)
}

// fetch returns the version of a target, and reads it from `sys` unless it is in memory or on disk.
func (d *Delivery) fetch(t *metapb.DocumentTarget) (v *version, err error) {
	for _, known := range []*version{d.current(t.Name), d.load(t.Name)} {
		if known != nil && known.Number == t.Version {
			return &version{Number: t.Version, Text: known.Text, Features: t.Features, parsed: known.parsed}, nil
		}
	}
	ctx, cancel := context.WithTimeout(d.ctx, base.RequestTimeout)
	defer cancel()
	record, err := sysrecords.DocumentVersion(ctx, d.cfg.Sys, t.Name, t.Version)
	if err != nil {
		return nil, busyError{fmt.Errorf("cannot read it: %w", err)}
	}
	v = &version{Number: t.Version, Text: record.Text, Features: t.Features}
	v.parsed, err = rollout.ParseDocument(v.Text)
	return v, err
}

// busyError is an error after which the node tries again.
type busyError struct{ error }

func (busyError) Is(target error) bool { return target == shard.ErrBusy }

// configure calls the receivers of a document. trial is set while a rollout tries the version out. Outside a rollout, a
// version may reach all nodes at once. So configure then skips the receivers whose settings stay the same, to avoid
// reloading every server together. If a secret has changed, it defers restarts until the next trial or the next start
// of the node, which rollouts stagger. If one receiver is busy and another one refuses, it returns the refusal.
func (d *Delivery) configure(name string, v *version, trial bool) (result error) {
	assert.Debug(v.parsed != nil, "the receivers get a version that was not parsed")
	if v.Number > 0 && !exists(d.path(name, deliveredFile)) {
		if err := writeState(d.path(name, deliveredFile), nil); err != nil {
			return busyError{err}
		}
	}
	_, hasNewSecrets := d.dueSecrets(name)
	for i, r := range d.cfg.Receivers {
		if r.Document != name {
			continue
		}
		c, secrets, err := d.resolve(v, r)
		last := d.lastAccepted[i]
		c.DeferRestarts = !trial && (hasNewSecrets || last.DeferRestarts)
		if err == nil && (trial || c.Version == 0 || !bytes.Equal(c.Settings, last.Settings) ||
			!slices.Equal(c.Features, last.Features)) {
			ctx, cancel := context.WithTimeout(d.ctx, configureTimeout)
			err = r.Configure(ctx, c)
			cancel()
		}
		delete(d.lastAccepted, i)
		if err == nil && c.Version > 0 {
			d.lastAccepted[i] = c
		}
		switch {
		case err == nil || errors.Is(err, errors.ErrUnsupported):
		case errors.Is(err, shard.ErrBusy) || d.ctx.Err() != nil:
			result = busyError{errors.New(secrets.Hide(err.Error()))}
		default:
			return errors.New(secrets.Hide(err.Error()))
		}
	}
	if v.Number == 0 && result == nil {
		_ = os.Remove(d.path(name, deliveredFile)) // if this fails, the rollback is merely repeated
	}
	return result
}

// resolve returns the configuration of a receiver, and the secrets in it.
func (d *Delivery) resolve(v *version, r Receiver) (shard.Config, rollout.Secrets, error) {
	resolved := v.parsed.Resolve(d.cfg.Host.OwnRecord(), r.Group)
	settings, secrets, err := resolved.WithSecrets(func(name string) (string, error) {
		return d.cfg.Secret(r.Group, name)
	})
	return shard.Config{Version: v.Number, Settings: settings, Features: v.Features}, secrets, err
}

// HostNames returns the list "names" in the settings that a group has on this node (see shard.Credentials). ok is false
// if no version of the document has been applied since the node started.
func (d *Delivery) HostNames(document, group string) (names []string, ok bool) {
	var v *version
	d.withLock(func() { v = d.documents[document] })
	if v == nil {
		return nil, false
	}
	list, _ := v.parsed.Resolve(d.cfg.Host.OwnRecord(), group)["names"].([]any) // the storage refuses anything else
	for _, name := range list {
		names = append(names, fmt.Sprint(name))
	}
	return names, true
}

// Watch calls send with the settings that this node has for a document, and again after each change, until send fails
// or ctx ends. Secrets are not resolved.
func (d *Delivery) Watch(
	ctx context.Context, name, group string, send func(*clusterpb.WatchConfigResponse) error,
) error {
	var sent *version
	for changed := d.ready; ; {
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		case <-d.ctx.Done():
			return base.ErrStopped
		}
		d.withLock(func() { changed = d.changed }) // before reading, so as not to miss a change
		if v := d.current(name); sent == nil || v.Number != sent.Number || !slices.Equal(v.Features, sent.Features) {
			settings := v.parsed.Resolve(d.cfg.Host.OwnRecord(), group)
			resp := &clusterpb.WatchConfigResponse{Version: v.Number, Settings: settings.JSON(), Features: v.Features}
			if err := send(resp); err != nil {
				return err
			}
			sent = v
		}
	}
}
