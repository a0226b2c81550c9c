package jepsen

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/chore"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/linearizability/workloads"
)

// Scenario describes a run in virtual time. Its JSON encoding is the format of scenario files.
type Scenario struct {
	// Seed determines everything else: the targets of faults, the requests, and the order in which goroutines run.
	Seed            uint64           `json:"seed"`
	Nodes           int              `json:"nodes"`
	Secure          bool             `json:"secure,omitempty"`
	Database        cluster.Database `json:"database,omitempty"`
	SelfElecting    bool             `json:"self_electing,omitempty"` // the database is raftprobe instead of shardkv
	Topology        cluster.Topology `json:"topology,omitzero"`
	Splits          cluster.Splits   `json:"splits,omitzero"`
	Layout          cluster.Layout   `json:"layout,omitzero"`             // if set, package oracle runs the rounds
	RoundTripMillis int64            `json:"round_trip_ms,omitempty"`     // latency between zones
	Flags           []string         `json:"flags,omitempty"`             // additional flags of cairn start
	Policies        []string         `json:"policies,omitempty"`          // of the cluster, as KEY=VALUE
	FailoverMillis  *uint64          `json:"failover_after_ms,omitempty"` // nil: the default
	Formation       Round            `json:"formation,omitzero"`          // faults injected while the nodes start
	FirstChores     []string         `json:"first_chores,omitempty"`      // each runs once, as soon as some node serves
	Workloads       []string         `json:"workloads"`
	Clients         int              `json:"clients,omitempty"` // 0: two for each workload
	Chores          []string         `json:"chores,omitempty"`
	Rounds          []Round          `json:"rounds"`
	Finale          []string         `json:"finale,omitempty"` // chores that run only after the last fault
	// Limits gives other values to limits of the product: see instrument.Limit. The seed also varies VariedPercent of
	// the remaining limits.
	Limits        map[string]int64 `json:"limits,omitempty"`
	VariedPercent int64            `json:"varied_percent,omitempty"`
	// SkipIdle omits the check that the cluster becomes idle, which takes longer than the rest of a short scenario.
	SkipIdle bool `json:"skip_idle,omitempty"`
}

// Round is a set of nemeses that are injected in order, held, and healed in the reverse order.
type Round struct {
	Nemeses    []string `json:"nemeses"`
	HoldMillis int64    `json:"hold_ms"`
	// SkipRecovery starts the next round before the cluster has recovered.
	SkipRecovery bool `json:"hurried,omitempty"`
}

// RandomSize, as the number of nodes, lets Draw choose that number.
const RandomSize = 0

// selfElectingSeeds makes the database elect its own leaders in one scenario in this many.
const selfElectingSeeds = 12

// Draw generates the random scenario for a seed, with the given number of nodes. Each scenario uses only some of the
// nemeses, workloads and chores, because a feature that is always on could mask the bugs of another feature (Groce et
// al., Swarm Testing, 2012).
func Draw(seed uint64, nodes int) Scenario {
	if nodes == RandomSize && seed%witnessSeeds == 0 {
		return DrawWithWitness(seed)
	}
	return draw(seed, nodes, seed%selfElectingSeeds == 1)
}

// DrawSelfElecting is like Draw, but the scenario always has a database that elects its own leaders.
func DrawSelfElecting(seed uint64, nodes int) Scenario {
	return draw(seed, nodes, true /* selfElecting */)
}

func draw(seed uint64, nodes int, selfElecting bool) Scenario {
	r := base.NewRand(seed)
	s := Scenario{
		Seed:            seed,
		Nodes:           drawSize(r),
		Secure:          cluster.OneIn(r, 3),
		Database:        cluster.OneOf(r, "", "", "", "", "", "", cluster.Embedded, cluster.Agent, cluster.Mixed),
		RoundTripMillis: cluster.OneOf(r, 0, 0, 0, 0, 0, 2, 2, 10, 40, 1+r.Int63n(300)),
	}
	if nodes > 0 {
		s.Nodes = nodes
	}
	if selfElecting {
		s.SelfElecting, s.Database = true, cluster.OneOf(r, cluster.Embedded, cluster.Agent, cluster.Mixed)
	}
	kinds := workloads.Kinds()
	if cluster.OneIn(r, 6) { // only these permit automatic splits and compactions
		kinds = slices.DeleteFunc(kinds, func(k linearizability.Kind) bool {
			return !slices.Contains(tolerantWorkloads, k.Name)
		})
	}
	for _, k := range cluster.Sample(r, kinds, 2+r.Int63n(2)) {
		s.Workloads = append(s.Workloads, k.Name)
	}
	if onShards := cluster.OneOf(r, s.Database.Workloads()...); s.Database != "" &&
		!slices.Contains(s.Workloads, onShards) {
		s.Workloads[0] = onShards
	}
	if s.Database == "" && seed%4 == 0 {
		s.Clients = 4 * len(s.Workloads) // two clients of each workload share batches
	}
	s.drawSettings(r)
	s.Chores = s.drawChores(r, chore.All(), 1+r.Int63n(3))
	if s.Database != "" && !selfElecting && !slices.Contains(s.Chores, chore.ShardCommands) && cluster.OneIn(r, 2) {
		s.Chores[0] = chore.ShardCommands // favor this chore, because few scenarios can run it
	}
	s.Finale = s.drawChores(r, chore.All(), 1)
	s.Finale = slices.DeleteFunc(s.Finale, func(name string) bool { return slices.Contains(s.Chores, name) })
	finales := slices.DeleteFunc(chore.Finales(), func(c chore.Chore) bool { return r.Int63n(100) >= c.Percent })
	s.Finale = append(s.Finale, s.drawChores(r, finales, 1)...)
	s.drawRounds(r)
	s.drawFormation(r)
	s.FailoverMillis = cluster.OneOf(r, nil, nil, new(uint64(0)), new(uint64(r.Int63n(6000))))
	s.addBackground()
	s.addInsideFaults()
	return s
}

func (s *Scenario) drawFormation(r *base.Rand) {
	if cluster.OneIn(r, 3) {
		s.Formation.Nemeses = []string{nemesis.WrongClocks}
	}
	if !cluster.OneIn(r, 4) {
		s.Formation.Nemeses = append(s.Formation.Nemeses, cluster.OneOf(r, nemesis.DuringFormation...))
	}
	if len(s.Formation.Nemeses) > 0 {
		s.Formation.HoldMillis = 100 << r.Int63n(8)
	}
	if !s.Secure { // otherwise, clients have no certificate yet
		s.FirstChores = s.drawChores(r, chore.All(), 1)
	}
}

// drawSize draws the number of nodes, which is usually small. The cost of a run grows with the square of that number,
// and three nodes suffice for most failures (Yuan et al., Simple Testing Can Prevent Most Critical Failures, 2014).
func drawSize(r *base.Rand) int {
	if cluster.OneIn(r, 25) {
		return 6 + int(r.Int63n(4))
	}
	return cluster.OneOf(r, 3, 3, 3, 3, 4, 4, 4, 4, 5) // replicas can move only if there are more than three
}

func (s *Scenario) drawSettings(r *base.Rand) {
	settings := []string{
		"--log-level=debug", "--otlp-endpoint=http://" + chore.WebAddress, "--watch-progress-notify-interval=1s",
		"--support-duration=1s", "--quota-backend-bytes=8000000000", "--attribute=ssd",
	}
	// Automatic splits and compactions are possible only if every workload tolerates them.
	if !slices.ContainsFunc(s.Workloads, func(w string) bool { return !slices.Contains(tolerantWorkloads, w) }) {
		settings = append(settings, "split_load=5", "split_size=1MiB", "--auto-compaction-retention=1m")
	}
	for _, setting := range cluster.Sample(r, settings, r.Int63n(4)) {
		if strings.HasPrefix(setting, "--") {
			s.Flags = append(s.Flags, setting)
		} else {
			s.Policies = append(s.Policies, setting)
		}
	}
}

// tolerantWorkloads are the workloads whose checkers need not know where ranges split, or which revisions are
// compacted.
var tolerantWorkloads = []string{"register", "spread", "set", "bank", "placement", "liveness"}

func (s *Scenario) drawChores(r *base.Rand, all []chore.Chore, n int64) (names []string) {
	missing := s.missingCapabilities()
	all = slices.DeleteFunc(all, func(c chore.Chore) bool {
		return slices.ContainsFunc(c.Needs, func(need cluster.Capability) bool { return missing[need] != "" })
	})
	for _, c := range cluster.Sample(r, all, n) {
		names = append(names, c.Name)
	}
	return names
}

func (s *Scenario) drawRounds(r *base.Rand) {
	all, _ := runnable(nemesis.Outside(), s.missingCapabilities())
	faults := cluster.Sample(r, slices.DeleteFunc(slices.Clone(all), nemesis.NeedsHealth), 2+r.Int63n(4))
	changes := slices.DeleteFunc(slices.Clone(all), func(n nemesis.Nemesis) bool { return !nemesis.NeedsHealth(n) })
	changes = cluster.Sample(r, changes, 1+r.Int63n(2))
	changes = append(changes, cluster.OneOf(r, nemesis.OfOperators()...))
	if cluster.OneIn(r, 3) { // favor this fault, because no other fault tests the retries of clients
		faults = append(faults, nemesis.Nemesis{Name: nemesis.LateClients})
	}
	ofAgents := slices.DeleteFunc(all, func(n nemesis.Nemesis) bool {
		return !slices.Contains(n.Needs, cluster.Agents)
	})
	faults = append(faults, cluster.Sample(r, ofAgents, 2)...) // favor these too, because few scenarios can run them
	rounds := 3 + int(r.Int63n(3))
	for i, recovered := 0, true; i < rounds; i++ {
		round := Round{HoldMillis: 100 << r.Int63n(7), SkipRecovery: i < rounds-1 && cluster.OneIn(r, 4)}
		round.HoldMillis += r.Int63n(round.HoldMillis)
		if cluster.OneIn(r, 10) {
			round.HoldMillis = cluster.LastingFault.Milliseconds() + r.Int63n(20_000)
		}
		count := cluster.OneOf[int64](r, 1, 1, 2)
		if recovered && cluster.OneIn(r, 3) {
			round.Nemeses, count = []string{cluster.OneOf(r, changes...).Name}, count-r.Int63n(2)
		}
		for _, n := range cluster.Sample(r, faults, count) {
			round.Nemeses = append(round.Nemeses, n.Name)
		}
		s.Rounds, recovered = append(s.Rounds, round), !round.SkipRecovery
	}
}

// missingCapabilities returns the capabilities that the cluster of a scenario lacks.
func (s *Scenario) missingCapabilities() map[cluster.Capability]string {
	const why = "not in this scenario"
	missing := s.Topology.MissingCapabilities()
	for capability, has := range map[cluster.Capability]bool{
		nemesis.SmallDisks:  false,
		cluster.Secure:      s.Secure,
		cluster.Cuts:        s.Splits.Enabled(),
		cluster.NoDatabase:  s.Database == "",
		cluster.Shards:      s.Database != "",
		cluster.CairnElects: !s.SelfElecting,
		cluster.Virtual:     true,
		cluster.Agents:      s.Database == cluster.Agent || s.Database == cluster.Mixed,
		cluster.Ranges: slices.ContainsFunc(s.Workloads, func(name string) bool {
			k, _ := workloads.Named(name)
			return k.SplitKey != nil && (s.Database == "" || !slices.Contains(s.Database.Workloads(), name))
		}),
	} {
		if !has {
			missing[capability] = why
		}
	}
	return missing
}

// lookUpByName returns the elements of all with the given names. It fails if a name is unknown, or if the scenario
// lacks a capability that an element needs.
func lookUpByName[T any](
	s *Scenario, all []T, names []string, describe func(T) (string, []cluster.Capability),
) (out []T, _ error) {
	for _, name := range names {
		i := slices.IndexFunc(all, func(x T) bool { own, _ := describe(x); return own == name })
		if i < 0 {
			return nil, fmt.Errorf("unknown name %q: see jepsen list", name)
		}
		_, needs := describe(all[i])
		for _, need := range needs {
			if s.missingCapabilities()[need] != "" {
				return nil, fmt.Errorf("%s needs the capability %s, which this scenario lacks", name, need)
			}
		}
		out = append(out, all[i])
	}
	return out, nil
}

func describeChore(c chore.Chore) (string, []cluster.Capability)       { return c.Name, c.Needs }
func describeNemesis(n nemesis.Nemesis) (string, []cluster.Capability) { return n.Name, n.Needs }

// config returns the configuration of a scenario's cluster, or the reason why it is invalid.
func (s *Scenario) config() (cfg cluster.Config, err error) {
	cfg = cluster.Config{
		Nodes:          s.Nodes,
		Dir:            "/cluster",
		Database:       s.Database,
		SelfElecting:   s.SelfElecting,
		Topology:       s.Topology,
		Splits:         s.Splits,
		Layout:         s.Layout,
		Secure:         s.Secure,
		Flags:          s.Flags,
		Policies:       s.Policies,
		RoundTrip:      time.Duration(s.RoundTripMillis) * time.Millisecond,
		FailoverMillis: s.FailoverMillis,
	}
	if s.Layout.IsSet() {
		cfg.Policies = append(slices.Clone(s.Policies), fmt.Sprint("replace_after=", s.Layout.ReplaceAfter()))
	}
	if s.SelfElecting && (s.Database == "" || s.Topology.HasWitness() || s.Splits.Enabled()) {
		return cfg, errors.New("self_electing needs a database, and excludes a topology and splits")
	}
	if err := s.Topology.Validate(s.Nodes, s.Database); err != nil {
		return cfg, err
	}
	if err := s.Splits.Validate(s.Database, s.Topology, s.Workloads); err != nil {
		return cfg, err
	}
	for _, name := range s.Formation.Nemeses {
		if name != nemesis.WrongClocks && !slices.Contains(nemesis.DuringFormation, name) {
			return cfg, fmt.Errorf("%s needs a running cluster: use %s or %v", name, nemesis.WrongClocks,
				nemesis.DuringFormation)
		}
	}
	if s.Secure && len(s.FirstChores) > 0 {
		return cfg, errors.New("a secure cluster cannot have first_chores, because clients have no certificate yet")
	}
	nemeses, err := lookUpByName(s, nemesis.All(), s.Formation.Nemeses, describeNemesis)
	if err != nil {
		return cfg, err
	}
	formation := round{Nemeses: nemeses, Hold: time.Duration(s.Formation.HoldMillis) * time.Millisecond}
	cfg.DisturbFormation = formation.disturbFormation
	chores, err := lookUpByName(s, chore.All(), s.FirstChores, describeChore)
	for _, first := range chores {
		cfg.FirstChores = append(cfg.FirstChores, first.Run)
	}
	return cfg, err
}

// plan returns the options and the only stage of a scenario, or the reason why it is invalid.
func (s *Scenario) plan() (o Options, only stage, err error) {
	const maxNodes = 200 // each node needs an address in 10.0.0.0/24
	if s.Nodes < cluster.Zones || s.Nodes > maxNodes || len(s.Workloads) == 0 || s.RoundTripMillis < 0 {
		return o, only, fmt.Errorf("a scenario needs %d to %d nodes, and a workload", cluster.Zones, maxNodes)
	}
	known := []cluster.Database{"", cluster.Embedded, cluster.Agent, cluster.Mixed}
	if !slices.Contains(known, s.Database) {
		return o, only, fmt.Errorf("unknown database %q: use embedded, agent or mixed", s.Database)
	}
	describeKind := func(k linearizability.Kind) (string, []cluster.Capability) { return k.Name, nil }
	o.Workloads, err = lookUpByName(s, workloads.Kinds(), s.Workloads, describeKind)
	if err != nil {
		return o, only, err
	}
	o.Chores, err = lookUpByName(s, chore.All(), s.Chores, describeChore)
	if err != nil {
		return o, only, err
	}
	o.Finale, err = lookUpByName(s, slices.Concat(chore.All(), chore.Finales()), s.Finale, describeChore)
	if err != nil {
		return o, only, err
	}
	only = stage{Name: "scenario", Rest: time.Second, Length: 40 * time.Second}
	if s.Splits.Enabled() {
		only.Length = 0 // cuts make each second expensive
	}
	for i, rd := range s.Rounds {
		nemeses, err := lookUpByName(s, nemesis.All(), rd.Nemeses, describeNemesis)
		if err != nil || len(nemeses) == 0 {
			return o, only, cmp.Or(err, fmt.Errorf("round %d has no nemesis", i+1))
		}
		next := round{Nemeses: nemeses, Hold: time.Duration(rd.HoldMillis) * time.Millisecond, Quiet: time.Second}
		next.SkipRecovery = rd.SkipRecovery && i < len(s.Rounds)-1
		if i > 0 && s.Rounds[i-1].SkipRecovery {
			next.Quiet = next.Hold / 16
			only.Rounds[i-1].SkipRecovery = !slices.ContainsFunc(nemeses, nemesis.NeedsHealth)
		}
		only.Rounds = append(only.Rounds, next)
	}
	o.Name, o.Seed, o.Pause = fmt.Sprint("seed ", s.Seed), s.Seed, 200*time.Millisecond
	o.Clients = cmp.Or(s.Clients, 2*len(o.Workloads))
	o.skipIdle = s.SkipIdle
	return o, only, nil
}

// Validate returns the reason why a scenario cannot be played, if there is one.
func (s *Scenario) Validate() error {
	_, _, err := s.plan()
	if s.Layout.IsSet() {
		_, err = s.oracleSteps()
	}
	_, errConfig := s.config()
	return cmp.Or(err, errConfig)
}

// play runs a scenario in a world, and writes its report into the working directory.
func (s *Scenario) play(w *virtual.World, logger *slog.Logger) (*Report, error) {
	cfg, err := s.config()
	if err != nil {
		return nil, err
	}
	web, err := net.Listen("tcp", chore.WebAddress)
	if err != nil {
		return nil, err
	}
	go http.Serve(web, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		if r.URL.Path == chore.UnhealthyPath {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	ctx := context.Background()
	logger.Info("scenario started", "timing", w)
	cfg.World, cfg.Logger = w, logger
	c, err := cluster.Start(ctx, cfg)
	if err != nil {
		return &Report{Failures: []Failure{{wholeRun, "the cluster starts", err.Error()}}}, nil
	}
	if s.Layout.IsSet() {
		return s.consultOracle(ctx, c)
	}
	o, only, err := s.plan()
	if err != nil {
		return nil, err
	}
	o.Dir, o.Logger, o.Limits.Recovery = ".", logger, c.ScaleTimeout(virtualRecovery)
	return newRun(c, o).runStages(ctx, []stage{only})
}

// virtualRecovery limits the recovery after a round. After a partition of half a minute, TCP may back off for another
// half minute.
const virtualRecovery = time.Minute

// String describes a scenario in a few lines.
func (s Scenario) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "seed %d: %d nodes, secure %t, database %q, round trip %d ms, flags %v, policies %v\n",
		s.Seed, s.Nodes, s.Secure, s.Database, s.RoundTripMillis, s.Flags, s.Policies)
	if s.SelfElecting {
		fmt.Fprintln(&b, "the database elects its own leaders")
	}
	if s.Topology.HasWitness() {
		fmt.Fprintf(&b, "topology %+v\n", s.Topology)
	}
	if s.Splits.Enabled() {
		fmt.Fprintf(&b, "splits %+v\n", s.Splits)
	}
	if s.Layout.IsSet() {
		fmt.Fprintf(&b, "layout %+v\n", s.Layout)
	}
	if len(s.Limits) > 0 {
		fmt.Fprintf(&b, "limits %v\n", s.Limits)
	}
	fmt.Fprintf(&b, "formation %v, first chores %v\n", s.Formation.Nemeses, s.FirstChores)
	fmt.Fprintf(&b, "workloads %v, chores %v, finale %v\nrounds:", s.Workloads, s.Chores, s.Finale)
	for _, rd := range s.Rounds {
		fmt.Fprintf(&b, " %s(%.1fs)", strings.Join(rd.Nemeses, "+"), float64(rd.HoldMillis)/1000)
	}
	return b.String()
}
