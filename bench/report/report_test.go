package report

import (
	"bytes"
	"encoding/json"
	"errors"
	"math"
	"strings"
	"testing"
	"time"
)

func exampleReport() *Report {
	r := &Report{Command: "bench kv", Machine: "2 cores", Seed: 42}
	table := r.NewTable("Rates", "etcd")
	addPair := func(caseName string, cairnRate, etcdRate float64) *Block {
		table.NewBlock(caseName, "cairn").Add("ops/s", cairnRate)
		block := table.NewBlock(caseName, "etcd")
		block.Add("ops/s", etcdRate)
		block.Add("undefined", math.NaN())
		return block
	}
	addPair("put", 200, 100).Count("failed", 2)
	addPair("put", 900, 10).CountErrors("failed", []error{errors.New("refused")})
	addPair("put", 800, 200)
	addPair("get", 3, 2)
	return r
}

func TestTableHasMediansOfPairsAndSumsOfErrors(t *testing.T) {
	const want = `bench kv
0001-01-01, seed 42, 2 cores

Rates
             cairn              etcd              cairn / etcd
put  ops/s   800 [200–900] n=3  100 [10–200] n=3  4 [2–90] n=3
     failed  –                  3                 –
get  ops/s   3                  2                 1.5
etcd: put: first error: refused
`
	var got strings.Builder
	if err := exampleReport().WriteTables(&got); err != nil || got.String() != want {
		t.Errorf("got error %v and\n%s\nwant\n%s", err, &got, want)
	}
}

func TestJSONHasRatiosAndBlocks(t *testing.T) {
	var encoded bytes.Buffer
	var decoded Report
	if err := errors.Join(exampleReport().WriteJSON(&encoded), json.Unmarshal(encoded.Bytes(), &decoded)); err != nil {
		t.Fatal(err)
	}
	table, want := decoded.Tables[0], Spread{Median: 4, Min: 2, Max: 90, N: 3}
	if got := table.Rows[0].Ratios["cairn"]; got != want || len(table.Blocks) != 8 {
		t.Errorf("got ratio %v and %d blocks, want %v and 8", got, len(table.Blocks), want)
	}
}

func TestQuantile(t *testing.T) {
	var durations []time.Duration
	for d := range time.Duration(200) {
		durations = append(durations, 200-d)
	}
	for q, want := range map[float64]time.Duration{0: 1, 0.5: 100, 0.99: 198, 1: 200} {
		if got := Quantile(durations, q); got != want {
			t.Errorf("Quantile(200…1, %v) = %d, want %d", q, got, want)
		}
	}
}
