package e2e

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// ownerRecord is a line that linearizability/cmd/probe has printed.
type ownerRecord struct {
	by    string
	what  string // acts, cancelled or returns
	shard int
	token uint64
	nanos int64
}

// ownerHistory collects the records of all owners of a group.
type ownerHistory struct {
	mu      sync.Mutex
	records []ownerRecord
	latest  map[int]ownerRecord // by shard
	read    map[*proc]int       // the bytes of each log that were parsed
}

func newOwnerHistory() *ownerHistory {
	return &ownerHistory{latest: map[int]ownerRecord{}, read: map[*proc]int{}}
}

func (h *ownerHistory) add(r ownerRecord) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.records = append(h.records, r)
	if last := h.latest[r.shard]; r.token == last.token || r.what == "acts" && r.nanos > last.nanos {
		h.latest[r.shard] = r
	}
}

// collect adds the records that the processes have printed since the previous call.
func (h *ownerHistory) collect(procs []*proc) {
	for _, p := range procs {
		p.log.mu.Lock()
		text := string(p.log.buf.Bytes()[h.read[p]:])
		p.log.mu.Unlock()
		for line := range strings.Lines(text[:strings.LastIndex(text, "\n")+1]) {
			h.read[p] += len(line)
			r := ownerRecord{by: p.name}
			if _, err := fmt.Sscanf(line, "owner %s %d %d %d", &r.what, &r.shard, &r.token, &r.nanos); err == nil {
				h.add(r)
			}
		}
	}
}

// owners returns the shards on which each process has acted after a time, and the sum of their tokens.
func (h *ownerHistory) owners(after time.Time) (shards map[string][]int, tokens uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	shards = map[string][]int{}
	for _, r := range h.latest {
		if r.what == "acts" && r.nanos > after.UnixNano() {
			shards[r.by], tokens = append(shards[r.by], r.shard), tokens+r.token
		}
	}
	return shards, tokens
}

// since returns the records after a time, in order.
func (h *ownerHistory) since(t time.Time) []ownerRecord {
	h.mu.Lock()
	defer h.mu.Unlock()
	slices.SortStableFunc(h.records, func(a, b ownerRecord) int { return cmp.Compare(a.nanos, b.nanos) })
	return slices.DeleteFunc(slices.Clone(h.records), func(r ownerRecord) bool { return r.nanos < t.UnixNano() })
}

// checkOwners returns an error if two processes have used one token, or if a token was used after a higher one. The
// latter means that a token has fallen, or that two owners have overlapped. If all changes were planned, even the
// former owner's function must have returned.
func checkOwners(records []ownerRecord, planned bool) error {
	last := map[int]ownerRecord{}
	for _, r := range records {
		if r.what != "acts" && !planned {
			continue
		}
		if before := last[r.shard]; r.token < before.token || r.token == before.token && r.by != before.by {
			return fmt.Errorf("two owners, or a falling token: %+v follows %+v", r, before)
		}
		last[r.shard] = r
	}
	return nil
}

// ownerGaps returns the times for which shards had no owner, in ascending order. A gap starts when the owner's context
// ends, or at its time in lostAt, and ends with the first action of the next owner.
func ownerGaps(records []ownerRecord, lostAt map[int]ownerRecord) (gaps []time.Duration) {
	for _, r := range records {
		switch lost, ok := lostAt[r.shard]; {
		case r.what == "cancelled" && !ok:
			lostAt[r.shard] = r
		case r.what == "acts" && ok && r.token > lost.token:
			gaps = append(gaps, time.Duration(r.nanos-lost.nanos).Round(time.Millisecond))
			delete(lostAt, r.shard)
		}
	}
	slices.Sort(gaps)
	return gaps
}

func TestOwnerCheckFindsViolations(t *testing.T) {
	for _, second := range []ownerRecord{
		{by: "a", what: "acts", token: 1},
		{by: "a", what: "acts", token: 2},
		{by: "a", what: "returns", token: 1},
	} {
		if checkOwners([]ownerRecord{{by: "b", what: "acts", token: 2}, second}, second.what != "acts") == nil {
			t.Errorf("%+v is accepted after b has acted with token 2", second)
		}
	}
}
