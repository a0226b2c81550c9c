package declare

import (
	"context"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// LockDeclarations implements clusterpb.DeclarationsServer. The lock relies on wall clocks, so it is only advisory.
// Every step of an apply is safe without it.
func (s *Service) LockDeclarations(
	ctx context.Context, req *clusterpb.LockDeclarationsRequest,
) (*clusterpb.LockDeclarationsResponse, error) {
	if req.Id == "" || len(req.Id)+len(req.Holder) > maxLockBytes {
		reason := fmt.Sprintf("want an ID, and at most %d bytes with the holder", maxLockBytes)
		return nil, &base.Refused{For: base.RefusedMalformed, Reason: reason}
	}
	kv, err := sysrecords.Get(ctx, s.cfg.Cluster, sysrecords.DeclarationsLockKey())
	if err != nil {
		return nil, err
	}
	lock, now := &clusterpb.DeclarationsLock{}, s.cfg.UnixMicros()
	if err := sysrecords.Decode(kv, lock); err != nil {
		return nil, err
	}
	resp := &clusterpb.LockDeclarationsResponse{Holder: lock.Holder, TtlMicros: lockTTL.Microseconds()}
	// A time in the future counts as expired too, so that a wrong clock cannot block all applies.
	expired := time.UnixMicro(now).Sub(time.UnixMicro(lock.RenewedUnixMicros)).Abs() > lockTTL
	if lock.Id != req.Id && !expired {
		return resp, nil
	}
	var txn sysrecords.Txn
	txn.IfModRevision(kv.Key, kv.ModRevision)
	if req.Release {
		txn.Delete(kv.Key)
	} else {
		txn.PutMessage(kv.Key, &clusterpb.DeclarationsLock{Id: req.Id, Holder: req.Holder, RenewedUnixMicros: now})
	}
	done, err := txn.Commit(ctx, s.cfg.Cluster)
	resp.Held = done && !req.Release
	return resp, err
}
