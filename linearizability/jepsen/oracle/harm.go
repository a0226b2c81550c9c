package oracle

import (
	"context"
	"errors"
	"strings"

	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// harm counts what the remedies have cost, and what has justified them.
type harm struct {
	copies     int // transfers of a shard that a database has started to receive
	faults     int // machines and databases that the oracle has stopped
	lostCopies int // the working copies on them
}

// countCopies counts the transfers of shards from now on, as the databases log them.
func (o *oracle) countCopies() {
	o.cluster.Config.World.Observe(func(e virtual.Event) bool {
		if strings.Contains(e.Output, "copy started") {
			o.harm.copies++
		}
		return true
	})
}

// checkHarm checks that the remedies have done no harm so far. Each bound allows for the first balancing of the group.
func (o *oracle) checkHarm() {
	for _, s := range o.shards {
		if len(s.lost) > 0 {
			o.violate(lawDurable, "the leader of %s lacks %q", s.name(), s.lost)
		}
		if limit := failoversPerFault * (o.harm.faults + 1); s.failovers > limit {
			o.violate(lawFailovers, "the leader of %s has changed %d times for %d faults, want at most %d",
				s.name(), s.failovers, o.harm.faults, limit)
		}
	}
	if limit := copiesPerLoss*o.harm.lostCopies + len(o.shards); o.harm.copies > limit {
		o.violate(lawCopies, "%d copies were made for %d lost ones, want at most %d",
			o.harm.copies, o.harm.lostCopies, limit)
	}
	for _, m := range o.machines {
		if m.data != nil && m.data.WasFull() {
			o.violate(lawRoom, "the data volume of %s has refused a write", m.node.Name)
		}
	}
}

// checkVotersStay checks that a shard without a working majority loses no voter. It has no source for a new copy, so
// any of its old copies may hold the only record of a write.
func (o *oracle) checkVotersStay(s *shardState, now voters) {
	removed := s.voters.old & s.voters.new &^ now.new
	wasStopped := o.describedAt.Sub(s.lastServed) > stopTime && o.describedAt.Sub(o.lastFault) > stopTime
	if removed != 0 && wasStopped && !o.mustServe(s) {
		o.violate(lawKept, "%s accepts no writes, but its voters have changed to %s", s.name(), now)
	}
}

// checkDataOfStoppedShards heals all faults if they have stopped a shard, because only then can the oracle see whether
// that shard still has its acknowledged writes.
func (o *oracle) checkDataOfStoppedShards(ctx context.Context) error {
	var stopped []*shardState
	for _, s := range o.shards {
		if !s.serves {
			stopped = append(stopped, s)
		}
	}
	if len(stopped) == 0 {
		return nil
	}
	for _, m := range o.machines {
		var err error
		for _, heal := range m.heals {
			err = errors.Join(err, heal())
		}
		if err = errors.Join(err, m.node.Start()); err != nil {
			return err
		}
	}
	limit, cancel := context.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	for _, s := range stopped {
		o.totals["stopped shards"]++
		for !o.writeMarker(limit, s) {
			if !cluster.Sleep(limit, cluster.PollInterval) {
				o.violate(lawDurable, "%s after all faults were healed, %s accepts no writes",
					cluster.OperationTimeout, s.name())
				return nil
			}
		}
		if len(s.lost) > 0 {
			o.violate(lawDurable, "after all faults were healed, the leader of %s lacks %q", s.name(), s.lost)
		}
	}
	return nil
}
