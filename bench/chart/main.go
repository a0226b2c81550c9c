// Command chart draws the chart of docs/explanation/performance.md from the results of release.sh. Run it in the
// directory bench/. It writes SVG to standard output.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/bench/report"
)

// bar selects a ratio of Cairn to its peer. All metrics except the rate are costs.
type bar struct{ label, measurement, caseName, metric string }

const rate = "ops/s"

var bars = []bar{
	{"Puts, 1 client", "kv", "put × 1", rate},
	{"Puts, 64 clients", "kv", "put × 64", rate},
	{"Puts, 512 clients", "kv", "put × 512", rate},
	{"Puts, 512 at once from Cairn's Go client", "kv-batches", "put × 512", rate},
	{"Gets, 1 client", "kv", "get × 1", rate},
	{"Gets, 64 clients", "kv", "get × 64", rate},
	{"Gets, 512 clients", "kv", "get × 512", rate},
	{"Gets, 512 at once from Cairn's Go client", "kv-batches", "get × 512", rate},
	{"Gets, 512 clients, a million keys", "kv-large", "get × 512", rate},
	{"Bytes written, a million keys", "kv-large", "at the end", "bytes/put"},
	{"Failover after a crash", "failover", "kill", "without writes, ms"},
	{"Failover after a cut link", "failover", "cut", "without writes, ms"},
	{"Hand-over of a shard, p99", "shards", "drain", "pause p99, ms"},
}

// The layout, in pixels.
const (
	width, top, rowHeight = 760, 56, 26
	levelX, perDoubling   = 520, 70
)

func main() {
	bottom := top + rowHeight*len(bars)
	fmt.Printf(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="14">
<rect width="100%%" height="100%%" fill="white"/>
`, width, bottom+12)
	text(levelX-10, 22, "end", "← etcd 3.7 is better")
	text(levelX+10, 22, "start", "Cairn is better →")
	for factor := 0.25; factor <= 8; factor *= 2 {
		fmt.Printf(`<path d="M%d %dV%d" stroke="#ddd"/>`+"\n", x(factor), top-4, bottom)
		text(x(factor), top-10, "middle", fmt.Sprint(max(factor, 1/factor), "×"))
	}
	for i, b := range bars {
		s, err := b.ratio()
		if err != nil {
			log.Fatalf("%s: %v: run ./release.sh %s", b.label, err, b.measurement)
		}
		if b.metric != rate {
			s = report.Spread{Median: 1 / s.Median, Min: 1 / s.Max, Max: 1 / s.Min}
		}
		y, color := top+rowHeight*i+rowHeight/2, "#6ba3d6"
		if s.Median < 1 {
			color = "#e8a04c"
		}
		text(12, y+5, "start", b.label)
		fmt.Printf(`<path d="M%d %dH%d" stroke="%s" stroke-width="16"/>`+"\n", levelX, y, x(s.Median), color)
		fmt.Printf(`<path d="M%d %dH%d" stroke="black"/>`+"\n", x(s.Min), y, x(s.Max))
	}
	fmt.Println("</svg>")
}

func x(factor float64) int { return levelX + int(math.Round(perDoubling*math.Log2(factor))) }

func text(x, y int, anchor, content string) {
	fmt.Printf(`<text x="%d" y="%d" text-anchor="%s">%s</text>`+"\n", x, y, anchor, content)
}

func (b bar) ratio() (report.Spread, error) {
	var r report.Report
	data, err := os.ReadFile(filepath.Join("out", "release", b.measurement+".json"))
	if err == nil {
		err = json.Unmarshal(data, &r)
	}
	if err != nil {
		return report.Spread{}, err
	}
	for _, table := range r.Tables {
		for _, row := range table.Rows {
			if s, ok := row.Ratios["cairn"]; ok && row.Case == b.caseName && row.Metric == b.metric {
				return s, nil
			}
		}
	}
	return report.Spread{}, fmt.Errorf("no ratio of %q in the case %q", b.metric, b.caseName)
}
