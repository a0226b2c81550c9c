package compare

import (
	"bytes"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/bench/closedloop"
	"github.com/cairndb/cairn/bench/proc"
)

func TestSpread(t *testing.T) {
	for _, c := range []struct {
		values []float64
		want   Spread
	}{
		{nil, Spread{}},
		{[]float64{2}, Spread{2, 2, 2, 1}},
		{[]float64{3, 1, 2}, Spread{2, 1, 3, 3}},
		{[]float64{4, 1, 2, 9}, Spread{3, 1, 9, 4}},
	} {
		before := slices.Clone(c.values)
		if got := SpreadOf(c.values); got != c.want {
			t.Errorf("SpreadOf(%v) = %+v, want %+v", c.values, got, c.want)
		}
		if !slices.Equal(before, c.values) {
			t.Errorf("SpreadOf(%v) has modified its argument", before)
		}
	}
}

func TestPlan(t *testing.T) {
	workloads := Full(0).workloads()
	const pairs = 5
	planned := plan(workloads, pairs, 7)
	if len(planned) != len(workloads)*pairs {
		t.Fatalf("got %d pairs, want %d", len(planned), len(workloads)*pairs)
	}
	for _, workload := range workloads {
		n, firstA := 0, 0
		for _, p := range planned {
			if p.workload != workload {
				continue
			}
			n++
			if p.order[0] == A {
				firstA++
			}
			if p.order[0] == p.order[1] {
				t.Errorf("%s: got a pair with two blocks of one side", workload)
			}
		}
		if n != pairs || firstA < pairs/2 || firstA > pairs/2+1 {
			t.Errorf("%s: got %d pairs, %d of them starting with A; want %d, half of them", workload, n, firstA, pairs)
		}
	}
	if !slices.Equal(planned, plan(workloads, pairs, 7)) {
		t.Error("got different plans for the same seed")
	}
	if slices.Equal(planned, plan(workloads, pairs, 8)) {
		t.Error("got the same plan for two seeds")
	}
}

// blockOf returns a block with a duration of one second. before and after are the probes in µs.
func blockOf(pair int, side Side, ops int, before, after int) Block {
	return Block{
		Workload: Workload{Op: "put", Clients: 1}, Pair: pair, Side: side, CPU: time.Second, WriteBytes: 4096,
		Report:      closedloop.Report{Ops: ops, Seconds: 1, P50: time.Millisecond, Max: time.Duration(ops)},
		ProbeBefore: time.Duration(before) * time.Microsecond, ProbeAfter: time.Duration(after) * time.Microsecond,
	}
}

func TestNoisyPairsAreExcluded(t *testing.T) {
	blocks := []Block{
		blockOf(0, A, 200, 100, 100), blockOf(0, B, 100, 100, 120), // at the limit
		blockOf(1, B, 100, 100, 79), blockOf(1, A, 900, 100, 100), // above it
		blockOf(2, B, 100, 100, 95), blockOf(2, A, 400, 95, 100),
	}
	blocks[2].Report.Errors, blocks[2].Report.FirstError = 3, "refused"
	row := summarize([]Workload{blocks[0].Workload}, blocks)[0]
	if row.Pairs != 3 || row.Excluded != 1 || row.Noisy {
		t.Errorf("got %d pairs, %d excluded, noisy: %v; want 3, 1, false", row.Pairs, row.Excluded, row.Noisy)
	}
	if want := (Spread{3, 2, 4, 2}); row.Ratio != want {
		t.Errorf("got ratio %+v, want %+v", row.Ratio, want)
	}
	if want := (Spread{0.375, 0.25, 0.5, 2}); row.CPURatio != want {
		t.Errorf("got CPU ratio %+v, want %+v", row.CPURatio, want)
	}
	a, b := row.Sides[A], row.Sides[B]
	if a.Rate.Median != 300 || a.Max != 400 || b.Errors != 3 || b.FirstError != "refused" || a.Syncs != nil || a.Flushes != nil {
		t.Errorf("got %+v and %+v, want A with a median rate of 300, and B with 3 errors", a, b)
	}
}

func TestAllPairsNoisy(t *testing.T) {
	blocks := []Block{blockOf(4, A, 200, 100, 200), blockOf(4, B, 100, 200, 200)}
	row := summarize([]Workload{blocks[0].Workload}, blocks)[0]
	if row.Pairs != 1 || row.Excluded != 1 || !row.Noisy || row.Ratio.Median != 2 {
		t.Errorf("got %+v, want a noisy row with the ratio 2", row)
	}
}

func TestScaling(t *testing.T) {
	one, many := Workload{Op: Propose, Groups: 1}, Workload{Op: Propose, Groups: 48}
	var blocks []Block
	for pair, ops := range []int{100, 200, 60, 100} {
		for _, side := range []Side{A, B} {
			b := blockOf(pair, side, ops*(1+int(side)*pair/2), 100, 100)
			b.Workload = []Workload{one, many}[pair/2]
			blocks = append(blocks, b)
		}
	}
	got := scaling(one, many, blocks)
	if got.Groups != 48 || got.Sides[A] != (Spread{0.55, 0.5, 0.6, 2}) || got.Sides[B] != (Spread{1.1, 1, 1.2, 2}) {
		t.Errorf("got %+v, want medians 0.55 and 1.1 for 48 groups", got)
	}
}

func TestReadEvents(t *testing.T) {
	const good = `{"event":"begin"}{"event":"end"}{"event":"done","report":{"ops":3}}`
	var seen []string
	note := func(s string) func() error { return func() error { seen = append(seen, s); return nil } }
	report, err := readEvents(strings.NewReader(good), note("begin"), note("end"))
	if err != nil || report.Ops != 3 || !slices.Equal(seen, []string{"begin", "end"}) {
		t.Errorf("got report %+v, events %v and error %v; want 3 operations, and begin and end", report, seen, err)
	}
	failing := func() error { return errors.New("no counters") }
	for name, c := range map[string]struct {
		lines string
		begin func() error
	}{
		"missing report":  {`{"event":"begin"}`, note("")},
		"empty report":    {`{"event":"done"}`, note("")},
		"unknown event":   {`{"event":"pause"}`, note("")},
		"failed counters": {good, failing},
	} {
		if _, err := readEvents(strings.NewReader(c.lines), c.begin, note("")); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}

func TestPrint(t *testing.T) {
	blocks := []Block{
		blockOf(0, A, 200, 100, 100), blockOf(0, B, 100, 100, 100),
		blockOf(1, A, 200, 100, 200), blockOf(1, B, 100, 200, 200),
	}
	blocks[2].Workload.Clients, blocks[3].Workload.Clients = 64, 64
	blocks[3].Report.Errors, blocks[3].Report.FirstError = 1, "refused"
	r := &Result{
		Names: [2]string{"cairn", "etcd"}, LoopNames: [2]string{"loops", "dragonboat"}, Config: Quick(42),
		Rows:    summarize([]Workload{blocks[0].Workload, blocks[2].Workload}, blocks),
		Scaling: []Scaling{{Groups: 48}}, Notes: []string{"a note"},
	}
	r.Loops = r.Rows[:1]
	r.Machine.Cores, r.Blocks = 2, blocks
	r.Blocks[1].OtherPrograms = 1500 * time.Millisecond
	r.Memory[B] = proc.Usage{RSS: 123e6}
	var text bytes.Buffer
	if err := r.Print(&text); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"seed 42", "put × 1 ", "2.00 [2.00–2.00]", "1/1", "0/1 noisy", "put, 64 clients: etcd: 1 operations failed, the first with: refused",
		"1 of 3 pairs were noisy", "In 1 rows", "rate with 48 groups divided by rate with 1 group", "In 1 of 4 blocks, other programs used more than 10 % of the CPU (at most 1.50 cores)",
		"a note", "cairn after all blocks", "etcd after all blocks          123",
	} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("got no %q in the table:\n%s", want, text.String())
		}
	}
	data, err := json.Marshal(r)
	if err != nil {
		t.Fatal(err)
	}
	var back Result
	if err := json.Unmarshal(data, &back); err != nil || back.Rows[0].Ratio != r.Rows[0].Ratio {
		t.Errorf("got rows %+v and error %v from JSON, want %+v", back.Rows, err, r.Rows)
	}
}
