package configsync

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/shard"
)

// A secret can change while its document keeps its version. The node remembers no former value, so after a restart it
// would use the new one in any case. If the other nodes kept the old value, the password of a database would depend on
// which of them leads. So every node passes a new value on as soon as it has it, without a rollout. Nothing
// staggers that, so a setting that needs a restart waits for one (shard.Config.DeferRestarts).

// secretsState describes the secrets with which the receivers of a version were last configured.
type secretsState struct {
	values rollout.Secrets
	err    error // nil if all receivers have accepted the values
	at     time.Time
}

var errSecretsPending = errors.New("another version of the settings is being applied")

// ApplySecrets returns when the settings of a group have the present values of their secrets, or with the reason why
// they do not. It returns at once if no value has changed.
func (d *Delivery) ApplySecrets(ctx context.Context, group string) error {
	i := slices.IndexFunc(d.cfg.Receivers, func(r Receiver) bool { return r.Group == group })
	if i < 0 {
		return nil
	}
	document := d.cfg.Receivers[i].Document
	if _, isDue := d.dueSecrets(document); isDue {
		done := make(chan struct{})
		select {
		case d.passRequests <- done:
		case <-ctx.Done():
			return ctx.Err()
		case <-d.ctx.Done():
			return base.ErrStopped
		}
		select {
		case <-done:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := d.secretsStateOf(document).err; err != nil {
		return err
	}
	if _, isDue := d.dueSecrets(document); isDue {
		return errSecretsPending
	}
	return nil
}

// applySecrets configures the receivers of a target again if its secrets have changed.
func (d *Delivery) applySecrets(t *metapb.DocumentTarget) {
	v := d.current(t.Name)
	values, isDue := d.dueSecrets(t.Name)
	if !isDue || v.Number != t.Version {
		return
	}
	last := d.secretsStateOf(t.Name)
	wasRefused := last.err != nil && !errors.Is(last.err, shard.ErrBusy) && slices.Equal(values, last.values)
	err := d.configure(t.Name, v, false /* trial */)
	switch {
	case err == nil:
		d.recordEvent(t.OpId, clusterpb.Detail_DETAIL_DONE, "applied the changed secrets of %s v%d", t.Name, v.Number)
	case !errors.Is(err, shard.ErrBusy) && !wasRefused:
		d.recordEvent(t.OpId, clusterpb.Detail_DETAIL_FAILED,
			"refused the changed secrets of %s v%d: %s", t.Name, v.Number, clip(err.Error()))
	}
	if err != nil {
		err = fmt.Errorf("a changed secret is not in force: %w", err)
	}
	d.withLock(func() { v.secrets = secretsState{values: values, err: err, at: time.Now()} })
}

// dueSecrets returns the present secrets of a document, and reports whether its receivers must be given them. Values
// that were refused are tried again after secretsRetry. If a secret cannot be read, the receivers keep what they have.
func (d *Delivery) dueSecrets(document string) (values rollout.Secrets, isDue bool) {
	values, ok := d.readSecrets(document, d.current(document))
	last := d.secretsStateOf(document)
	mayRetry := errors.Is(last.err, shard.ErrBusy) || last.err != nil && time.Since(last.at) >= secretsRetry
	return values, ok && (!slices.Equal(values, last.values) || mayRetry)
}

// readSecrets returns the secrets that a version has for all its receivers. ok is false if one cannot be read.
func (d *Delivery) readSecrets(document string, v *version) (all rollout.Secrets, ok bool) {
	if len(rollout.SecretNames([]byte(v.Text))) == 0 {
		return nil, true
	}
	for _, r := range d.cfg.Receivers {
		if r.Document != document {
			continue
		}
		_, secrets, err := d.resolve(v, r)
		if err != nil {
			return nil, false
		}
		all = append(all, secrets...)
	}
	return all, true
}

func (d *Delivery) secretsStateOf(document string) secretsState {
	v := d.current(document)
	d.mu.Lock()
	defer d.mu.Unlock()
	return v.secrets
}
