package sim

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/linearizability/growth"
)

var (
	enduranceDays = flag.Int("days", growth.MinPoints, "simulated days of TestEndurance")
	enduranceSeed = flag.Uint64("days-seed", 1, "seed of TestEndurance")
	enduranceSVG  = flag.String("curves", "", "file for the curves of TestEndurance")
)

const (
	// workingDay is the part of a day that is simulated, apart from the recovery. The rest is skipped, as if all
	// machines were suspended.
	workingDay = 10 * time.Second
	// survivors is the number of nodes that are never restarted or replaced. They have the lowest ids. On each day, two
	// other nodes get replicas too.
	survivors = 3
)

// TestEndurance repeats a day of churn, and checks that no kind of key on disk, and no map or slice in memory, keeps
// growing. See docs/contributing/endurance.md.
func TestEndurance(t *testing.T) {
	if testing.Short() {
		t.Skip("a long search: run make test SUITE=long")
	}
	days := *enduranceDays
	w := newWorld(&Plan{
		Version:      PlanVersion,
		Seed:         *enduranceSeed,
		Nodes:        survivors + 2 + days/2,
		Ranges:       4,
		Workload:     []string{"txn", "spread", "spread", "snapshot"},
		Clients:      2,
		Think:        time.Second,
		LogKeep:      20,
		SegmentBytes: 8192,
		Network:      NetworkPlan{Delay: time.Millisecond, Jitter: time.Millisecond},
		Disk:         DiskPlan{Sync: time.Millisecond, Apply: time.Millisecond},
	}, nil)
	defer w.close()
	for _, n := range w.nodes {
		n.start()
	}
	if w.await("elect the first leaders", firstElectionLimit, w.allHaveLeaders) {
		w.setup()
	}
	var sizes []map[string]float64
	var simulated time.Duration
	for r := w.randomStream("days"); len(sizes) < days && w.result.Passed(); {
		w.workDay(len(sizes), r)
		simulated += w.now % (24 * time.Hour)
		sizes = append(sizes, w.sizes())
		w.now = time.Duration(len(sizes)) * 24 * time.Hour
		w.await("wake up", recoverLimit, w.converged)
	}
	w.checkRecovery()
	w.check()
	for _, v := range w.result.Violations {
		t.Fatalf("day %d: %s: %s", len(sizes), v.Checker, v.What)
	}
	t.Logf("%s simulated, %d successful requests", simulated.Round(time.Second), w.result.OK)
	for _, what := range []string{"ranges merged", "replica changes", "replicas destroyed", "elections"} {
		t.Logf("%s: %d", what, w.result.Seen[what])
		if w.result.Seen[what] == 0 {
			t.Errorf("got no %s", what)
		}
	}
	w.checkSizes(t, sizes)
}

// workDay runs clients and faults, and waits until the cluster is at rest, with a single range in each keyspace.
func (w *world) workDay(day int, r *base.Rand) {
	w.clientsStopped, w.opsLeft = false, 1000
	for _, rg := range w.ranges {
		for _, c := range rg.clients {
			c.ended = false
			c.scheduleNext()
		}
		if day == 0 {
			w.addClients(rg)
		}
	}
	older, newer := survivors+day/2, survivors+day/2+1
	w.plan.Faults = []Fault{{Kind: "kill", Node: newer, At: between(r, 0, workingDay), For: 2 * time.Second}}
	for _, peers := range [][]int{{0, 1, older}, {2, older, newer}} {
		move := Fault{Kind: "move", At: between(r, 0, workingDay/2), Range: int(r.Int63n(16)), Peers: peers}
		w.plan.Faults = append(w.plan.Faults, move)
	}
	for _, kind := range []FaultKind{"split", "split", "split", "split", "split", "split", "merge", "pause"} {
		f := Fault{Kind: kind, At: between(r, 0, workingDay/2), For: time.Second, Node: int(r.Int63n(survivors))}
		drawSplit(r, w.plan, &f)
		w.plan.Faults = append(w.plan.Faults, f)
	}
	faults := newInjector(w)
	faults.schedule()
	w.runUntil(w.now+workingDay, func() bool { return false })
	w.clientsStopped = true
	w.await("end the clients' requests", recoverLimit, w.clientsIdle)
	for tries := 0; tries < 300 && faults.merge(&Fault{Range: tries}); tries++ {
		w.runUntil(w.now+time.Second, func() bool { return false })
	}
	faults.heal()
	for i, rg := range w.ranges { // the older node loses its replicas, so that every second day can replace it
		rg.relocate(w.nodes[i%survivors].id, w.nodes[(i+1)%survivors].id, w.nodes[newer].id)
	}
	w.await("become idle", recoverLimit, w.converged)
}

// sizes returns the number of keys of each kind, and of elements in each field of the product's types, summed over the
// survivors.
func (w *world) sizes() map[string]float64 {
	sizes := make(map[string]float64)
	index := &pb.RangeResponse{}
	if l := w.leader(w.indexRange); l == nil ||
		l.process.store.Read(w.indexRange.id, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, index) != nil {
		w.violate("index", "cannot read the index")
	}
	sizes["index entries"] = float64(index.Count)
	for _, n := range w.nodes[:survivors] {
		neverHot := func(*metapb.RangeDescriptor) float64 { return 0 }
		n.process.store.MeasureLoads(neverHot) // a node does that every few seconds
		it, err := n.process.eng.NewIter(engine.IterOptions{Lower: []byte{0}, Upper: []byte{0xff}})
		if err != nil {
			w.violate("no fatal error", "%s: %v", n.id, err)
			continue
		}
		for ok := it.First(); ok; ok = it.NextPrefix() {
			// The workloads keep adding keys, and nothing compacts the index here.
			if _, isData := keys.DataRevision(it.Key()); !isData {
				sizes["disk: "+kindOfKey(it.Key())]++
			}
		}
		_ = it.Close() // an engine in memory cannot fail
		(&sizeWalk{sizes, make(map[visit]bool)}).walk(reflect.ValueOf(n.process), "")
	}
	return sizes
}

// kindOfKey returns the name of an engine key without its variable parts, such as raft/tombstone.
func kindOfKey(key []byte) string {
	parts := strings.Split(keys.Pretty(key), "/")
	if parts[1] == "store" {
		return "store/" + parts[2]
	}
	return parts[1] + "/" + parts[3]
}

// sizeWalk counts the elements of all maps and slices that a value reaches, by the field that holds them.
type sizeWalk struct {
	sizes map[string]float64
	seen  map[visit]bool
}

type visit struct {
	address   uintptr
	valueType reflect.Type
}

// walk counts the elements that v reaches. field names the struct field that holds v. It is "" for the simulator's own
// fields, which are not counted.
func (s *sizeWalk) walk(v reflect.Value, field string) {
	switch v.Kind() {
	case reflect.Pointer, reflect.Map:
		at := visit{v.Pointer(), v.Type()}
		if v.IsNil() || s.seen[at] {
			return
		}
		s.seen[at] = true
		if v.Kind() == reflect.Pointer {
			s.walk(v.Elem(), field)
			return
		}
		s.count(field, v.Len())
		for it := v.MapRange(); it.Next(); {
			s.walk(it.Value(), field)
		}
	case reflect.Interface:
		s.walk(v.Elem(), field)
	case reflect.Slice, reflect.Array:
		if v.Type().Elem().Kind() != reflect.Uint8 {
			s.count(field, v.Len())
			for i := range v.Len() {
				s.walk(v.Index(i), field)
			}
		}
	case reflect.Struct:
		s.walkStruct(v, field)
	}
}

func (s *sizeWalk) walkStruct(v reflect.Value, field string) {
	t := v.Type()
	switch path := t.PkgPath(); {
	case t == reflect.TypeFor[world](), t == reflect.TypeFor[node](),
		t == reflect.TypeFor[faultyEngine](), t == reflect.TypeFor[engine.Mem]():
		return // the surroundings of the process
	case strings.HasSuffix(path, "/versioncache"), t.String() == "raftgroup.recentEntries":
		return // caches with a limit in bytes, which these workloads do not reach
	case strings.Contains(path, "/cairn/api/"), strings.Contains(path, "etcd/api"), strings.Contains(path, "protobuf"):
		return // a message counts as one element
	case path == "sync/atomic" && strings.HasPrefix(t.Name(), "Pointer["):
		s.walk(reflect.NewAt(t.Field(0).Type.Elem().Elem(), v.FieldByName("v").UnsafePointer()), field)
		return
	}
	for i := range t.NumField() {
		switch path := t.PkgPath(); {
		case strings.Contains(path, "/linearizability"):
			field = ""
		case strings.Contains(path, "/cairn/"):
			name, _, _ := strings.Cut(t.String(), "[")
			field = name + "." + t.Field(i).Name
		}
		s.walk(v.Field(i), field)
	}
}

func (s *sizeWalk) count(field string, n int) {
	if field != "" {
		s.sizes["memory: "+field] += float64(n)
	}
}

// perNode lists the name prefixes of the sizes that grow slightly with each node that has ever had a replica.
var perNode = []string{
	"disk: store/seen", "memory: store.Witness.seen", "memory: support.Supporter.", "memory: raftgroup.Loop.promises",
}

// quantityOf returns an empty quantity for the named size. A size that is known to grow gets a limit, which may depend
// on the number of ranges or nodes that have ever existed.
func (w *world) quantityOf(name string) growth.Quantity {
	switch {
	case name == "disk: raft/tombstone", name == "disk: raft/discarded":
		// One of each for a range that a store has ever had.
		return growth.Quantity{Name: name, Limit: float64(survivors * (len(w.ranges) + len(w.merged)))}
	case name == "memory: store.failoverLog.entries":
		// A store keeps its last 16 failovers, which may take the whole run to accumulate.
		return growth.Quantity{Name: name, Limit: survivors * 16}
	case slices.ContainsFunc(perNode, func(prefix string) bool { return strings.HasPrefix(name, prefix) }):
		return growth.Quantity{Name: name, Limit: float64(500 + 10*len(w.nodes))}
	}
	return growth.Quantity{Name: name}
}

// checkSizes checks that no size keeps growing, and plots a selection if the -curves flag is set.
func (w *world) checkSizes(t *testing.T, days []map[string]float64) {
	highest := make(map[string]float64)
	for _, day := range days {
		for name, size := range day {
			highest[name] = max(highest[name], size)
		}
	}
	all := make(map[string]*growth.Quantity)
	for _, name := range slices.Sorted(maps.Keys(highest)) {
		q := w.quantityOf(name)
		// most sizes vary with the replicas that the survivors hold; a steady leak rises by a quarter
		q.Noise = 3 + highest[name]/8
		for i, day := range days {
			q.Add("the survivors", float64(i+1)*24*3600, day[name])
		}
		all[name] = &q
		if q.Check() != nil {
			t.Errorf("%v: %v", q.Check(), q.Curves[0].Points)
		}
	}
	t.Logf("%d sizes checked", len(all))
	if *enduranceSVG == "" {
		return
	}
	var drawn []*growth.Quantity
	for _, name := range []string{
		"index entries", "disk: range/descriptor", "disk: raft/tombstone", "disk: store/seen",
		"memory: store.tail.records", "memory: segments.Log.files", "memory: route.Cache.byID",
		"memory: histogram.Histogram.counts",
	} {
		drawn = append(drawn, all[name])
	}
	caption := fmt.Sprintf(
		"%d of %d sizes: keys on disk and elements in memory, summed over %d nodes that are never restarted.",
		len(drawn), len(all), survivors)
	if err := os.WriteFile(*enduranceSVG, growth.SVG(caption, drawn), 0o644); err != nil {
		t.Error(err)
	}
}
