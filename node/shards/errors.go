package shards

import (
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

var (
	errNoStorage = errors.New("this node has no storage for the shard group")
	errClaimed   = errors.New("the storage still holds this shard of a dropped group with the same name")
	errNoKeeper  = errors.New("the storage cannot set a copy aside: upgrade the database or its agent")
	errOutdated  = errors.New("the shard has split, merged or moved")
)

var (
	errResharding    = errors.New("another split or merge of the shard is in progress")
	errLeaderChanged = errors.New("the shard's leader is changing")
)

var errNodeStopping = errors.New("the node is stopping")

func noAnswer(limit time.Duration) error { return fmt.Errorf("no answer within %s", limit) }

func unknownEndpoint(node uint64) error {
	return fmt.Errorf("the database's endpoint on %s is unknown", base.NodeID(node))
}

func overlapError(other *metapb.ShardCopy) error {
	return fmt.Errorf("waiting until the local copy of %s/%d is cut or dropped", other.Group, other.Shard)
}

// reasonOf returns the text of an error without its gRPC status code.
func reasonOf(err error) string { return status.Convert(err).Message() }
