package lease

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// Revoking a lease finds all of its keys because the spans in the lease's record cover all of its attachments. `cairn
// recover` can break that invariant, since each range may lose its last writes independently. The anchor range may lose
// a grant or a span, and another range may lose a detachment. The affected keys would never be deleted. So the leader
// of a recovered range compares all attachments of the keyspace with their leases.
//
// The repair is safe at any time, and changes nothing while the invariant holds. So its completion is not stored: a
// node repairs a keyspace once after each start, when it first leads a range that was ever recovered.

// recovery is the key of Leases.repairs: one repair covers all ranges of a keyspace with the same recovery count. A
// later recovery with the same count is not missed, because a node restarts to apply a recovery plan.
type recovery struct {
	keyspace base.KeyspaceID
	count    uint64
}

// OnReplicaChanged implements store.ReplicaObserver.
func (l *Leases) OnReplicaChanged(c raftgroup.StateChange) {
	l.Lessor.OnReplicaChanged(c)
	d := c.Descriptor
	if c.Role != raftgroup.Leader || c.Destroyed || d.GetRecovery() == 0 {
		return
	}
	ks := base.KeyspaceID(d.KeyspaceId)
	if ks < base.KeyspaceDefault || ks.Managed() || !desc.CanSplit(d) {
		return
	}
	if _, started := l.repairs.LoadOrStore(recovery{ks, d.Recovery}, true); !started {
		l.spawn(func() { l.repair(ks) })
	}
}

// repair repairs the leases of a keyspace, range by range. It repeats a range that fails, until the node stops or the
// keyspace is dropped.
func (l *Leases) repair(ks base.KeyspaceID) {
	log := l.cfg.Logger.With("keyspace", ks)
	for start, pause := []byte(nil), repairPause; ; {
		end, err := l.repairRange(ks, start)
		switch {
		case err == nil && len(end) == 0:
			log.Info("checked the leases of a recovered keyspace")
			return
		case err == nil:
			start, pause = end, repairPause
			continue
		case l.ctx.Err() != nil || l.isKeyspaceDropped(ks):
			return
		}
		log.Info("cannot check the leases of a recovered keyspace; trying again", "error", err)
		select {
		case <-time.After(pause):
			pause = base.Backoff{Min: repairPause, Max: maxRepairPause}.Next(pause)
		case <-l.ctx.Done():
			return
		}
	}
}

// repairRange repairs the attachments of the range that holds start, and returns the range's end.
func (l *Leases) repairRange(ks base.KeyspaceID, start []byte) (end []byte, err error) {
	step := func(f func(Coordinator) error) error {
		ctx, cancel := context.WithTimeout(l.ctx, base.RequestTimeout)
		defer cancel()
		return f(l.coordinator(ctx, ks))
	}
	for from := []byte(nil); ; {
		var page *kvpb.QueryLeasesResponse
		err := step(func(c Coordinator) (err error) {
			page, err = c.Query(start, &kvpb.QueryLeasesRequest{Attachments: true, Start: start, From: from})
			return err
		})
		if err != nil {
			return nil, err
		}
		for _, a := range page.Attachments.GetLeases() {
			if err := step(func(c Coordinator) error { return c.repairAttachment(a) }); err != nil {
				return nil, err
			}
		}
		if from == nil || reaches(end, page.End) {
			end = page.End // keep the lowest end, in case the range splits or merges between pages
		}
		from = page.Next
		if len(from) == 0 {
			return end, nil
		}
	}
}

func (l *Leases) isKeyspaceDropped(ks base.KeyspaceID) bool {
	ctx, cancel := context.WithTimeout(l.ctx, base.RequestTimeout)
	defer cancel()
	dropped, err := sysrecords.KeyspaceDropped(ctx, l.router, ks)
	return err == nil && dropped
}

// repairAttachment adds the spans of an attachment to the lease's record if they are missing there. If the lease no
// longer exists, it deletes the attachment and its keys. It does so only after a command in the anchor range's log has
// confirmed that the lease is gone.
func (c Coordinator) repairAttachment(a *kvpb.LeaseRecord) error {
	info, err := c.TimeToLive(a.Id)
	if err != nil {
		return err
	}
	for _, span := range a.Spans {
		covers := func(s *kvpb.LeaseSpan) bool {
			return bytes.Compare(s.Start, span.Start) <= 0 && reaches(s.End, span.End)
		}
		if info.Lease.GetGrantedRevision() == a.GrantedRevision && slices.ContainsFunc(info.Lease.GetSpans(), covers) {
			continue
		}
		lease, err := c.addSpan(a.Id, span)
		if IsNotFound(err) || err == nil && lease.GrantedRevision != a.GrantedRevision {
			_, err = c.detach(a, span)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// reaches reports whether one end of a span is at or after another. An empty end is the end of the keyspace.
func reaches(end, other []byte) bool {
	return len(end) == 0 || len(other) > 0 && bytes.Compare(end, other) >= 0
}
