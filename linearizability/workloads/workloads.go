// Package workloads generates the requests of clients. Each workload has a file, and an entry in kinds.go.
//
// To add one, write a type that implements linearizability.Workload. All its keys must start with the given prefix.
// Every written value must be unique, so that a read identifies the write that it has seen. All random numbers must
// come from the source passed to Next. Replace keys by new ones before they have so many operations that a checker
// becomes slow. The Checkers method must return checkers.All(prefix), a porcupine check if possible, and checks of the
// properties that only this workload has.
package workloads

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// values generates unique values. Each value names the client that writes it.
type values struct{ count int }

func (v *values) nextValue(client int) []byte {
	v.count++
	return fmt.Appendf(nil, "c%d-%d", client, v.count)
}

// rotation switches to a fresh set of keys, called a generation, after a number of operations. This keeps the history
// of each key short enough for the checkers.
type rotation struct {
	prefix                string
	opsPerGeneration, ops int
}

// nextPrefix returns the prefix of the current generation, and counts one operation.
func (r *rotation) nextPrefix() string {
	r.ops++
	return fmt.Sprintf("%s%d", r.prefix, r.ops/r.opsPerGeneration)
}

func get(key string) *pb.RangeRequest { return &pb.RangeRequest{Key: []byte(key)} }

// getPrefix returns a request for every key with a prefix.
func getPrefix(prefix string) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix)}
}

// prefixEnd returns the end of the span of keys with a prefix, whose last byte must not be 0xff.
func prefixEnd(prefix string) []byte {
	e := []byte(prefix)
	e[len(e)-1]++
	return e
}

func put(key string, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value}}}
}

func del(key string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}},
	}
}

func read(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

// modRevisionIs returns a comparison that succeeds if a key has the given mod revision; 0 means that the key must not
// exist.
func modRevisionIs(key string, mod int64) *pb.Compare {
	return &pb.Compare{
		Key:         []byte(key),
		Target:      pb.Compare_MOD,
		Result:      pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: mod},
	}
}

// noSetup is embedded by workloads without a setup.
type noSetup struct{}

// Setup implements linearizability.Workload.
func (noSetup) Setup() []proto.Message { return nil }
