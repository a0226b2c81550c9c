package lease_test

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/lease"
)

// busyRanges is an Executor whose anchor range marks a lease as ending, and whose other ranges are overloaded.
type busyRanges struct{ lease.Executor }

func (busyRanges) Propose([]byte, *kvpb.Command) (proto.Message, error) {
	return &kvpb.LeaseRevokeResponse{Lease: &kvpb.LeaseRecord{Id: 1}}, nil
}

func (busyRanges) DetachAll(*kvpb.LeaseRecord) (int64, error) {
	return 0, &base.Throttled{What: "proposals"}
}

func TestRevokeIsAmbiguousOnceLeaseIsEnding(t *testing.T) {
	_, err := lease.Coordinator{Executor: busyRanges{}}.Revoke(1, nil /* writable */)
	if _, ambiguous := errors.AsType[*base.Ambiguous](err); !ambiguous {
		t.Errorf("got %v, want an ambiguous outcome, because the lease will end", err)
	}
}
