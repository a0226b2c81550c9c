package eval

import (
	"bytes"
	"cmp"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
)

// Touch returns a comparison that is always true and reads nothing. Its only effect is that the transaction counts as
// accessing the given keys.
func Touch(key, rangeEnd []byte) *pb.Compare {
	return &pb.Compare{Key: key, RangeEnd: rangeEnd, Target: pb.Compare_VERSION, Result: resultAlways}
}

// resultAlways is a comparison operator that etcd does not define. As in etcd, an unknown operator always holds.
const resultAlways pb.Compare_CompareResult = 100

// compareAll evaluates comparisons until one fails.
func (v *view) compareAll(compares []*pb.Compare) (bool, error) {
	for _, c := range compares {
		if ok, err := v.compare(c); err != nil || !ok {
			return false, err
		}
	}
	return true, nil
}

// compare evaluates a comparison. With a range end, it must hold for every key of the span.
func (v *view) compare(c *pb.Compare) (bool, error) {
	result, err := v.compareKeys(c)
	return Holds(c, result), err
}

// compareKeys evaluates a comparison for the keys that exist.
func (v *view) compareKeys(c *pb.Compare) (result kvpb.CompareResult, err error) {
	if c.GetResult() == resultAlways && c.GetTarget() == pb.Compare_VERSION {
		return resultOf(true), nil
	}
	if len(c.GetRangeEnd()) == 0 {
		rec, ok, err := v.finder.findLive(v.keyspace, c.GetKey(), v.current)
		if err != nil || !ok {
			return result, err
		}
		return resultOf(compareRecord(c, &rec)), nil
	}
	s, err := v.scan(c.GetKey(), c.GetRangeEnd(), v.current)
	if err != nil {
		return result, err
	}
	for result != kvpb.CompareResult_COMPARE_RESULT_FAILS && s.next() {
		var rec Record
		if rec, err = s.record(); err != nil {
			break
		}
		result = resultOf(compareRecord(c, &rec))
	}
	if cerr := s.close(); err == nil {
		err = cerr
	}
	return result, err
}

func resultOf(holds bool) kvpb.CompareResult {
	if holds {
		return kvpb.CompareResult_COMPARE_RESULT_HOLDS
	}
	return kvpb.CompareResult_COMPARE_RESULT_FAILS
}

// Holds reports whether a comparison holds, given its result for the keys that exist. A missing key compares like one
// that was never written, with all numbers zero. A comparison with the value of a missing key fails.
func Holds(c *pb.Compare, result kvpb.CompareResult) bool {
	if result == kvpb.CompareResult_COMPARE_RESULT_UNSPECIFIED {
		return c.GetTarget() != pb.Compare_VALUE && compareRecord(c, &Record{})
	}
	return result == kvpb.CompareResult_COMPARE_RESULT_HOLDS
}

// compareRecord compares a version with the operand of the request. An operand whose type does not match c.Target
// counts as zero or empty. An unknown target compares as equal, and an unknown operator (c.Result) is always true.
func compareRecord(c *pb.Compare, r *Record) bool {
	d := 0
	switch c.GetTarget() {
	case pb.Compare_VALUE:
		d = bytes.Compare(r.Value, c.GetValue())
	case pb.Compare_CREATE:
		d = cmp.Compare(int64(r.Create), c.GetCreateRevision())
	case pb.Compare_MOD:
		d = cmp.Compare(int64(r.Mod), c.GetModRevision())
	case pb.Compare_VERSION:
		d = cmp.Compare(r.Version, c.GetVersion())
	case pb.Compare_LEASE:
		d = cmp.Compare(r.Lease, c.GetLease())
	}
	switch c.GetResult() {
	case pb.Compare_EQUAL:
		return d == 0
	case pb.Compare_NOT_EQUAL:
		return d != 0
	case pb.Compare_GREATER:
		return d > 0
	case pb.Compare_LESS:
		return d < 0
	}
	return true
}
