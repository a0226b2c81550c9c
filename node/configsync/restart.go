package configsync

import (
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/rollout"
)

// continueRestart starts the next step of a restart, if one is due. d.mu is held.
func (d *Delivery) continueRestart() {
	if d.cfg.Process == nil || d.ctx.Err() != nil {
		return
	}
	switch step, target := d.core.NextRestartStep(d.cfg.Host.Now()); step {
	case rollout.HandOver:
		d.wg.Go(func() { d.handOverForRestart(target) })
	case rollout.Stop:
		d.wg.Go(func() { d.restart(target) })
	case rollout.NoStep:
	}
}

// handOverForRestart checks the restart first, because a hand-over can end the sessions of clients.
func (d *Delivery) handOverForRestart(t *metapb.RestartTarget) {
	if err := d.cfg.Process.CheckRestart(t); err != nil {
		d.failRestart(t, err)
		return
	}
	if err := d.cfg.Host.HandOverLeaders(d.ctx); err != nil {
		d.postponeRestart(err)
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.core.OnHandedOver(d.cfg.Host.Now())
	d.continueRestart()
}

// restart checks the shards again, because the node may have become a leader while it waited for its permit.
func (d *Delivery) restart(t *metapb.RestartTarget) {
	if err := d.cfg.Host.CheckStop(); err != nil {
		d.postponeRestart(err)
		return
	}
	d.recordEvent(t.OpId, clusterpb.Detail_DETAIL_RESTARTING, "restarting for operation %d", t.OpId)
	if err := d.cfg.Process.Restart(t); err != nil {
		d.failRestart(t, err)
	}
}

func (d *Delivery) postponeRestart(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.core.OnRestartPostponed(d.cfg.Host.Now(), clip(err.Error()))
}

func (d *Delivery) failRestart(t *metapb.RestartTarget, err error) {
	d.recordEvent(t.OpId, clusterpb.Detail_DETAIL_FAILED, "cannot restart: %v", err)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.core.OnRestartFailed()
	d.restartFailure = &metapb.RestartFailure{
		OpId:   t.OpId,
		Binary: t.Binary,
		Reason: clip("cannot restart: " + err.Error()),
	}
}
