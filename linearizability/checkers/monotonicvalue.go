package checkers

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/linearizability"
)

// This file helps to check numbers that never decrease, such as generations. A read that starts after the end of
// another must not return a lower number.

// monotonicValue contains the responses with a higher number than all previous ones, in order of their returns.
type monotonicValue[T any] struct {
	increases []observedValue[T]
}

type observedValue[T any] struct {
	number uint64
	value  T
	op     *linearizability.Op
}

// observe adds a response. Responses must be added in order of their returns.
func (g *monotonicValue[T]) observe(number uint64, value T, op *linearizability.Op) {
	if n := len(g.increases); n == 0 || g.increases[n-1].number < number {
		g.increases = append(g.increases, observedValue[T]{number, value, op})
	}
}

// newestBefore returns the response with the largest number among those that returned before moment, which is an event
// counter such as Op.Invoked.
func (g *monotonicValue[T]) newestBefore(moment int64) (newest observedValue[T], ok bool) {
	if g == nil {
		return newest, false
	}
	i, _ := slices.BinarySearchFunc(g.increases, moment, func(s observedValue[T], m int64) int {
		return cmp.Compare(s.op.Returned, m)
	})
	if i == 0 {
		return newest, false
	}
	return g.increases[i-1], true
}

// valueOf returns all[key], and creates the entry if it is missing.
func valueOf[K comparable, T any](all map[K]*monotonicValue[T], key K) *monotonicValue[T] {
	if all[key] == nil {
		all[key] = &monotonicValue[T]{}
	}
	return all[key]
}

// answered returns the operations with a response, in order of their returns.
func answered(h *linearizability.History) (out []*linearizability.Op) {
	for _, op := range h.Ops {
		if op.Outcome == linearizability.OK {
			out = append(out, op)
		}
	}
	slices.SortFunc(out, func(a, b *linearizability.Op) int { return cmp.Compare(a.Returned, b.Returned) })
	return out
}

// findings collects violations without duplicates.
type findings struct {
	checker  string
	reported map[string]bool
	found    []linearizability.Violation
}

func (c *findings) add(what string, ops ...*linearizability.Op) {
	if c.reported == nil {
		c.reported = make(map[string]bool)
	}
	if !c.reported[what] {
		c.reported[what] = true
		c.found = append(c.found, linearizability.Violation{Checker: c.checker, What: what, Ops: ops})
	}
}
