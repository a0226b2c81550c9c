package workloads

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// spreadBank is a workload that has several banks in a keyspace with many ranges. Revisions are ordered within a bank,
// because every request includes all of its accounts.
type spreadBank struct {
	prefix  string
	banks   []*bank
	current map[int]int // current bank of each client
}

func newSpreadBank(prefix string, _ int) linearizability.Workload {
	return newBanks(prefix, spreadGroups)
}

// newCrossBank returns a workload with only two banks, so that splits are likely to separate the accounts of each.
func newCrossBank(prefix string, _ int) linearizability.Workload { return newBanks(prefix, 2) }

func newBanks(prefix string, banks int) *spreadBank {
	w := &spreadBank{prefix: prefix + "b/", current: map[int]int{}}
	for i := range banks {
		w.banks = append(w.banks, newBank(fmt.Sprintf("%s%d/", w.prefix, i), 0 /* size */).(*bank))
	}
	return w
}

// Setup implements linearizability.Workload.
func (w *spreadBank) Setup() (out []proto.Message) {
	for _, b := range w.banks {
		out = append(out, b.Setup()...)
	}
	return out
}

// requestsPerBank is the mean number of requests of a client before it switches to another bank.
const requestsPerBank = 6

// Next implements linearizability.Workload.
func (w *spreadBank) Next(client int, r *base.Rand) proto.Message {
	if _, ok := w.current[client]; !ok || r.Int63n(requestsPerBank) == 0 {
		w.current[client] = int(r.Int63n(int64(len(w.banks))))
	}
	return w.banks[w.current[client]].Next(client, r)
}

// Ended implements linearizability.Workload.
func (w *spreadBank) Ended(op *linearizability.Op) {
	if i, ok := w.current[op.Client]; ok {
		w.banks[i].Ended(op)
	}
}

// Final implements linearizability.Workload.
func (w *spreadBank) Final() (out []proto.Message) {
	for _, b := range w.banks {
		out = append(out, b.Final()...)
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *spreadBank) Checkers() []linearizability.Checker {
	out := checkers.AllMultiRange(w.prefix, false /* perKey */)
	for _, b := range w.banks {
		out = append(out, checkers.Bank(b.prefix, accounts, accounts*openingBalance))
	}
	return out
}
