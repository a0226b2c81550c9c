package checkers

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/linearizability"
)

// ParseNumber returns the number in a value of the form "number#sequence": a balance or a counter.
func ParseNumber(value []byte) (int, error) {
	n, _, _ := strings.Cut(string(value), "#")
	return strconv.Atoi(n)
}

// Bank checks that every read of all accounts, at any revision, returns the initial total.
func Bank(prefix string, accounts, total int) linearizability.Checker {
	return linearizability.Checker{
		Name: "bank",
		Check: func(h *linearizability.History) (found []linearizability.Violation) {
			for _, s := range gather(h, prefix).reads {
				if s.end == "" || !s.complete || s.rev <= 1 {
					continue
				}
				sum, bad := 0, false
				for _, kv := range s.kvs {
					n, err := ParseNumber(kv.Value)
					bad = bad || err != nil || n < 0
					sum += n
				}
				if bad || sum != total || len(s.kvs) != accounts {
					found = append(found, linearizability.Violation{
						Checker: "bank",
						What: fmt.Sprintf("%d accounts have a total of %d, want %d accounts with %d",
							len(s.kvs), sum, accounts, total),
						Ops: []*linearizability.Op{s.op},
					})
				}
			}
			return found
		},
	}
}
