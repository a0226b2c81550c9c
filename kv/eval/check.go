package eval

import (
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// Limits are the limits for a client request.
type Limits struct {
	MaxTxnOps       int // comparisons, or operations of one branch, of a transaction including nested ones
	MaxRequestBytes int // size of a request that goes through the log
}

// DefaultLimits returns etcd's limits.
func DefaultLimits() Limits {
	return Limits{MaxTxnOps: MaxTxnOps, MaxRequestBytes: MaxRequestBytes}
}

// The checks below validate a request independently of stored data. A request is checked once, before it is routed or
// proposed. Evaluating an unchecked request is safe, but the response may differ from etcd's.

// CheckRange checks a read.
func CheckRange(r *pb.RangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	if _, ok := pb.RangeRequest_SortOrder_name[int32(r.GetSortOrder())]; !ok {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	if _, ok := pb.RangeRequest_SortTarget_name[int32(r.GetSortTarget())]; !ok {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

func CheckPut(r *pb.PutRequest, l Limits) error {
	if err := checkPut(r); err != nil {
		return err
	}
	return checkSize(r, l)
}

func CheckDeleteRange(r *pb.DeleteRangeRequest, l Limits) error {
	if err := checkDeleteRange(r); err != nil {
		return err
	}
	return checkSize(r, l)
}

// CheckTxn checks a transaction, including nested ones.
func CheckTxn(r *pb.TxnRequest, l Limits) error {
	if err := checkTxn(r, l.MaxTxnOps); err != nil {
		return err
	}
	if countScans(r) > 3*l.MaxTxnOps { // the maximum of a flat transaction, which has three lists
		return rpctypes.ErrGRPCTooManyOps
	}
	// Count the operations first, because finding overlaps costs more.
	for _, ops := range [][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		if _, err := checkOverlaps(ops); err != nil {
			return err
		}
	}
	if IsReadOnly(r) {
		return nil
	}
	return checkSize(r, l)
}

func checkSize(r proto.Message, l Limits) error {
	if proto.Size(r) > l.MaxRequestBytes {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	return nil
}

func checkPut(r *pb.PutRequest) error {
	switch {
	case len(r.GetKey()) == 0:
		return rpctypes.ErrGRPCEmptyKey
	case r.GetIgnoreValue() && len(r.GetValue()) != 0:
		return rpctypes.ErrGRPCValueProvided
	case r.GetIgnoreLease() && r.GetLease() != 0:
		return rpctypes.ErrGRPCLeaseProvided
	}
	return nil
}

func checkDeleteRange(r *pb.DeleteRangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	return nil
}

// checkTxn checks a transaction against a budget of operations, as etcd does. The longest of its three lists
// (comparisons, success, failure) counts against the budget, and each nested transaction gets the remainder.
func checkTxn(r *pb.TxnRequest, budget int) error {
	budget -= max(len(r.GetCompare()), len(r.GetSuccess()), len(r.GetFailure()))
	if budget < 0 {
		return rpctypes.ErrGRPCTooManyOps
	}
	for _, c := range r.GetCompare() {
		if len(c.GetKey()) == 0 {
			return rpctypes.ErrGRPCEmptyKey
		}
	}
	for _, ops := range [][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range ops {
			if err := checkOp(op, budget); err != nil {
				return err
			}
		}
	}
	return nil
}

// countScans returns how many comparisons and operations have a range end, in all branches. Each may scan a whole
// range, on every replica, and checkTxn admits tens of thousands in nested transactions.
func countScans(r *pb.TxnRequest) (n int) {
	for _, c := range r.GetCompare() {
		if len(c.GetRangeEnd()) > 0 {
			n++
		}
	}
	for _, ops := range [][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range ops {
			if nested := op.GetRequestTxn(); nested != nil {
				n += countScans(nested)
			} else if len(op.GetRequestRange().GetRangeEnd()) > 0 || len(op.GetRequestDeleteRange().GetRangeEnd()) > 0 {
				n++
			}
		}
	}
	return n
}

func checkOp(op *pb.RequestOp, budget int) error {
	switch r := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return CheckRange(r.RequestRange)
	case *pb.RequestOp_RequestPut:
		return checkPut(r.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return checkDeleteRange(r.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return checkTxn(r.RequestTxn, budget)
	}
	return rpctypes.ErrGRPCKeyNotFound // etcd returns this error for an empty operation
}

// FirstKey returns the first key of a transaction, or nil if it has none. It is used to find the range. Evaluation
// checks that all keys are in that range.
func FirstKey(txn *pb.TxnRequest) []byte {
	for _, c := range txn.GetCompare() {
		return c.GetKey()
	}
	for _, ops := range [][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		for _, op := range ops {
			var key []byte
			switch r := op.GetRequest().(type) {
			case *pb.RequestOp_RequestRange:
				key = r.RequestRange.GetKey()
			case *pb.RequestOp_RequestPut:
				key = r.RequestPut.GetKey()
			case *pb.RequestOp_RequestDeleteRange:
				key = r.RequestDeleteRange.GetKey()
			case *pb.RequestOp_RequestTxn:
				key = FirstKey(r.RequestTxn)
			}
			if key != nil {
				return key
			}
		}
	}
	return nil
}
