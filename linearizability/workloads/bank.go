package workloads

import (
	"fmt"
	"strconv"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// bank is a workload that has accounts. Clients transfer money between them in transactions that compare the balances
// they have read.
type bank struct {
	prefix   string
	lastRead map[int]*pb.RangeResponse
	seq      int
}

const (
	accounts       = 5
	openingBalance = 100
)

func newBank(prefix string, _ int) linearizability.Workload {
	return &bank{prefix: prefix + "b/", lastRead: map[int]*pb.RangeResponse{}}
}

// balance encodes an amount with a sequence number, so that all written values are unique.
func (w *bank) balance(amount int) []byte {
	w.seq++
	return fmt.Appendf(nil, "%d#%d", amount, w.seq)
}

// Setup implements linearizability.Workload. It opens all accounts in one transaction.
func (w *bank) Setup() []proto.Message {
	t := &pb.TxnRequest{}
	for i := range accounts {
		t.Success = append(t.Success, put(w.account(i), w.balance(openingBalance)))
	}
	return []proto.Message{t}
}

func (w *bank) account(i int) string { return w.prefix + strconv.Itoa(i) }

// Next implements linearizability.Workload.
func (w *bank) Next(client int, r *base.Rand) proto.Message {
	lastRead := w.lastRead[client]
	delete(w.lastRead, client)
	if lastRead == nil || len(lastRead.Kvs) != accounts {
		return getPrefix(w.prefix)
	}
	from := int(r.Int63n(accounts))
	to := (from + 1 + int(r.Int63n(accounts-1))) % accounts
	fromBalance, _ := checkers.ParseNumber(lastRead.Kvs[from].Value)
	toBalance, _ := checkers.ParseNumber(lastRead.Kvs[to].Value)
	amount := int(r.Int63n(20))
	if amount > fromBalance {
		return getPrefix(w.prefix)
	}
	return &pb.TxnRequest{
		Compare: []*pb.Compare{
			modRevisionIs(w.account(from), lastRead.Kvs[from].ModRevision),
			modRevisionIs(w.account(to), lastRead.Kvs[to].ModRevision),
		},
		Success: []*pb.RequestOp{
			put(w.account(from), w.balance(fromBalance-amount)), put(w.account(to), w.balance(toBalance+amount)),
		},
		Failure: []*pb.RequestOp{read(getPrefix(w.prefix))},
	}
}

// Ended implements linearizability.Workload.
func (w *bank) Ended(op *linearizability.Op) {
	if op.Outcome != linearizability.OK {
		return
	}
	switch resp := op.Response.(type) {
	case *pb.RangeResponse:
		w.lastRead[op.Client] = resp
	case *pb.TxnResponse:
		if !resp.Succeeded {
			w.lastRead[op.Client] = resp.Responses[0].GetResponseRange()
		}
	}
}

// Final implements linearizability.Workload.
func (w *bank) Final() []proto.Message { return []proto.Message{getPrefix(w.prefix)} }

// Checkers implements linearizability.Workload.
func (w *bank) Checkers() []linearizability.Checker {
	return append(checkers.All(w.prefix), checkers.Bank(w.prefix, accounts, accounts*openingBalance))
}
