package lease_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/lease"
)

// ownKeys are the keys that the user of these tests may write: those whose second letter is "a", in four ranges.
func ownKeys() *kvpb.LeaseSpans {
	own := &kvpb.LeaseSpans{}
	for digit := range byte(4) {
		span := &kvpb.LeaseSpan{Start: []byte{'0' + digit, 'a'}, End: []byte{'0' + digit, 'b'}}
		own.Spans = append(own.Spans, span)
	}
	return own
}

// revokeWithWrite revokes a lease with keys in three of four ranges, as the user of ownKeys. It runs write before the
// command with the given number. It returns the remaining keys, and the errors of the write and of the revoke.
func revokeWithWrite(
	t *testing.T, step int, write func(*cluster, int64) error,
) (keys []string, written, revoked error) {
	c, id := newCluster(t, 1, 4), anchoredIn(0, 7)
	c.grant(id, 60)
	for _, key := range []string{"0a", "1a", "2a"} {
		must(t, c.put(1, key, id))
	}
	written = errors.New("the revoke has too few steps")
	_, revoked = c.interleave(func([]byte, *kvpb.Command) {
		if step == 0 {
			written = write(c, id)
		}
		step--
	}).Revoke(id, ownKeys())
	return c.keys(), written, revoked
}

// revokeSteps counts the commands of revokeWithWrite: a revoke, two confinements, and the two usual revokes.
const revokeSteps = 5

func TestRevokeAndPutOfForbiddenKeyNeverBothSucceed(t *testing.T) {
	for _, keys := range [][]string{{"0x"}, {"1x"}, {"2x"}, {"3x"}, {"1x", "2x"}} {
		for step := range revokeSteps {
			t.Run(fmt.Sprint(keys, " before step ", step), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					got, written, revoked := revokeWithWrite(t, step, func(c *cluster, id int64) error {
						txn := &pb.TxnRequest{}
						for _, key := range keys {
							txn.Success = append(txn.Success, putOp(key, id))
						}
						return c.txn(1, keys[0], txn)
					})
					switch {
					case written == nil && errors.Is(revoked, rpctypes.ErrGRPCPermissionDenied):
						if len(got) != 3+len(keys) {
							t.Errorf("got the keys %q after a refused revoke, want all", got)
						}
					case !lease.IsNotFound(written) || revoked != nil || len(got) > 0:
						t.Errorf("got %v for the put, %v for the revoke, and the keys %q", written, revoked, got)
					}
				})
			})
		}
	}
}

func TestRevokeDeletesOwnKeysThatArePutMeanwhile(t *testing.T) {
	for _, key := range []string{"0aa", "1aa", "3aa"} {
		for step := range revokeSteps {
			t.Run(fmt.Sprint(key, " before step ", step), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					got, written, revoked := revokeWithWrite(t, step, func(c *cluster, id int64) error {
						return c.put(1, key, id)
					})
					if written != nil && !lease.IsNotFound(written) || revoked != nil || len(got) > 0 {
						t.Errorf("got %v for the put, %v for the revoke, and the keys %q", written, revoked, got)
					}
				})
			})
		}
	}
}

func TestRevokeGivesUpWhileLeaseIsAttachedInEachRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, id := newCluster(t, 1, 2), anchoredIn(0, 7)
		c.grant(id, 60)
		must(t, c.put(1, "1a", id))
		_, err := c.interleave(func(_ []byte, cmd *kvpb.Command) {
			if cmd.GetLeaseConfine() != nil {
				add := &kvpb.LeaseAddSpan{Id: id, Span: &kvpb.LeaseSpan{Start: []byte("1")}}
				c.propose("0", &kvpb.Command{Body: &kvpb.Command_LeaseAddSpan{LeaseAddSpan: add}})
			}
		}).Revoke(id, ownKeys())
		if _, throttled := errors.AsType[*base.Throttled](err); !throttled {
			t.Errorf("Revoke() = %v, want Throttled", err)
		}
		must(t, c.put(1, "1x", id))
		if got := c.keys(); !slices.Equal(got, []string{"1a", "1x"}) {
			t.Errorf("got the keys %q, want both", got)
		}
	})
}

// The anchor range has recorded the span before the revoke, so the scope version does not reveal this attachment.
func TestConfinedRangeRefusesDelayedAttachment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, id := newCluster(t, 1, 2), anchoredIn(0, 7)
		c.grant(id, 60)
		span := &kvpb.LeaseSpan{Start: []byte("1")}
		observed, err := c.leases[1].Coordinator(c.Context(), sharded).Revision(span.Start)
		must(t, err)
		add := &kvpb.Command{Body: &kvpb.Command_LeaseAddSpan{LeaseAddSpan: &kvpb.LeaseAddSpan{Id: id, Span: span}}}
		granted := c.propose("0", add).(*kvpb.LeaseAddSpanResponse).Lease.GrantedRevision
		attach := &kvpb.Command{Body: &kvpb.Command_LeaseAttach{LeaseAttach: &kvpb.LeaseAttach{
			Key: span.Start, Id: id, GrantedRevision: granted, ObservedRevision: observed, Span: span,
		}}}
		var got *kvpb.LeaseAttachResponse
		_, err = c.interleave(func(_ []byte, cmd *kvpb.Command) {
			if cmd.GetLeaseRevoke().GetConfinedVersion() != 0 {
				got = c.propose("1", attach).(*kvpb.LeaseAttachResponse)
			}
		}).Revoke(id, ownKeys())
		if err != nil || got == nil || got.Attached {
			t.Errorf("got %v for the revoke and %v for the attachment, want only the attachment refused", err, got)
		}
	})
}
