package faulttest

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// fault is an action with a target.
type fault struct {
	name string
	impact
	needsDevice  bool
	mayJoinChore bool               // writes must resume soon, and the fault works while a chore disturbs the servers
	hurried      bool               // the clients hardly pause
	blocksLeader bool               // the leader stays alive, so the outage depends on Cairn's patience
	applies      func(*scene) error // returns inapplicable or nil; may be nil
	inject       func(*scene)

	keepsProcesses bool   // no node or agent ends
	replacesNode   bool   // a new node may replace a damaged one
	victims        target // the only machines whose processes may end; empty if that is unknown
}

// trait is a set of properties of an action.
type trait int

const (
	needsNode     trait = 1 << iota
	needsServer         // apart from the agent
	needsChildren       // of the server
	needsAgent          // apart from the node
	needsDatabase       // a witness has none
	needsDevice
	needsSpare
	needsMajority // a write needs only most copies, so there is no witness
	stopsAgent
	hangsDisk
	hangsServer // while its agent keeps the lease
	closesPort  // of the database, while the node keeps the lease
	losesData
	swapsFiles     // a chore could not undo its changes
	exclusive      // it is not combined with a random other action
	keepsProcesses // no node or agent ends
	replacesNode
	hitsSite  // it ends processes on the other machines of the site too
	momentary // nothing remains to be undone, so the machine may lead again at once
	cutsOff   // the machine cannot take part in Cairn's elections, or in those of its database
)

// action is something that can happen to machines. The package comment describes each.
type action struct {
	name    string
	targets []target
	traits  trait
	do      func(*scene, []*machine)
}

var (
	anyMachine    = []target{leader, neighbor, follower, witness}
	anyOrAll      = []target{leader, neighbor, follower, witness, all}
	oneOfEachSite = []target{leader, follower, witness}
	onlyLeader    = []target{leader}
)

func kill(p part) func(*scene, []*machine) { return func(s *scene, ms []*machine) { s.kill(p, ms) } }
func stop(p part) func(*scene, []*machine) { return func(s *scene, ms []*machine) { s.stop(p, ms) } }

func rollBack(disks ...diskOf) func(*scene, []*machine) {
	return func(s *scene, ms []*machine) { s.snapshot(ms, disks...)() }
}

func sequence(steps ...func(*scene, []*machine)) func(*scene, []*machine) {
	return func(s *scene, ms []*machine) {
		for _, step := range steps {
			step(s, ms)
		}
	}
}

func processActions() []action {
	const (
		ofServer = needsServer | needsDatabase | keepsProcesses
		ofAgent  = needsAgent | needsDatabase | stopsAgent
		ofNode   = needsAgent | needsNode
		restarts = exclusive | momentary
	)
	return []action{
		{"kill-server", anyOrAll, ofServer | momentary, kill(server)},
		{"kill-server-parent", anyMachine, ofServer | needsChildren | momentary, (*scene).killServerParents},
		{"kill-agent", anyOrAll, ofAgent, kill(agent)},
		{"kill-node", anyOrAll, ofNode, kill(node)},
		{"kill-machine", anyOrAll, cutsOff, kill(everything)},
		{"restart-agent", anyOrAll, ofAgent | restarts, sequence(kill(agent), (*scene).start)},
		{"restart-machine", anyOrAll, restarts, sequence(kill(everything), (*scene).start)},
		{"power-loss", anyOrAll, needsDevice | swapsFiles | exclusive | cutsOff, (*scene).losePower},
		{"stop-server", anyOrAll, ofServer | hangsServer, stop(server)},
		{"stop-agent", anyOrAll, ofAgent | keepsProcesses, stop(agent)},
		{"stop-node", anyOrAll, ofNode | keepsProcesses, stop(node)},
		{"stop-machine", anyOrAll, stopsAgent | keepsProcesses | cutsOff, stop(everything)},
	}
}

func networkActions() []action {
	return []action{
		{"isolate", anyOrAll, keepsProcesses | cutsOff, (*scene).isolate},
		{"unplug", anyMachine, keepsProcesses | cutsOff, (*scene).unplug},
		{"deaf", anyMachine, keepsProcesses, func(s *scene, ms []*machine) { s.cut(links(s.machines, ms)) }},
		{"mute", anyMachine, keepsProcesses, func(s *scene, ms []*machine) { s.cut(links(ms, s.machines)) }},
		{"cut-database", anyOrAll, needsDatabase | keepsProcesses | closesPort, func(s *scene, ms []*machine) {
			s.cutDatabase(ms)
		}},
		{"cut-node", anyOrAll, needsNode | keepsProcesses, func(s *scene, ms []*machine) {
			s.cutPorts(bothWays(ms, s.machines), nodePort, 1)
		}},
	}
}

func diskActions() []action {
	const (
		hangs      = needsDevice | hangsDisk | exclusive
		ofData     = needsDatabase | losesData | exclusive | momentary
		ofNodeData = needsNode | swapsFiles | exclusive | replacesNode | momentary
	)
	return []action{
		{"hang-disk", anyOrAll, hangs | needsDatabase, func(s *scene, ms []*machine) { s.hang(databaseDisk, ms) }},
		{"hang-node-disk", anyOrAll, hangs | needsNode, func(s *scene, ms []*machine) { s.hang(nodeDisk, ms) }},
		{"fill-disk", anyMachine, needsDevice | needsDatabase, (*scene).fillDisk},
		{"delete-data", anyOrAll, ofData, (*scene).deleteData},
		{"replace-disk", anyOrAll, ofData, (*scene).replaceDisk},
		{"roll-back-disk", anyOrAll, ofData | needsDevice | swapsFiles, rollBack(databaseDisk)},
		{"replace-node-disk", anyMachine, ofNodeData, (*scene).replaceNodeDisk},
		{"roll-back-node-disk", anyMachine, ofNodeData | needsDevice, rollBack(nodeDisk)},
		{"roll-back-machine", anyMachine, ofNodeData | needsDevice, rollBack(databaseDisk, nodeDisk)},
		{"replace-machine", anyMachine, ofNodeData, func(s *scene, ms []*machine) {
			s.must(ms[0].replace())
		}},
	}
}

// combinedActions hit several parts of the leader's machine, or hit it while a follower is behind.
func combinedActions() []action {
	afterLag := func(do func(*scene, []*machine)) func(*scene, []*machine) {
		return func(s *scene, ms []*machine) {
			end := s.lagFollower()
			do(s, ms)
			end()
		}
	}
	const (
		agentAndServer = needsServer | stopsAgent | exclusive
		lags           = needsMajority | exclusive
	)
	return []action{
		{"stop-agent+isolate", onlyLeader, agentAndServer | cutsOff, sequence(stop(agent), (*scene).isolate)},
		{"stop-agent+stop-node", onlyLeader, agentAndServer | needsNode, stop(agent | node)},
		{"kill-agent+kill-node", onlyLeader, agentAndServer | needsNode, kill(agent | node)},
		{"stop-agent+kill-server", onlyLeader, agentAndServer, sequence(stop(agent), kill(server))},
		{"lag-follower+kill-machine", onlyLeader, lags | cutsOff, afterLag((*scene).crash)},
		{"lag-follower+replace-disk", onlyLeader, lags | momentary, afterLag((*scene).replaceDisk)},
	}
}

// siteActions apply if a site has several machines.
func siteActions() []action {
	aroundSite := func(s *scene, ms []*machine) []link {
		site := s.siteOf(ms[0])
		return bothWays(site, s.others(site...))
	}
	const moves = needsSpare | needsNode | exclusive
	return []action{
		{"kill-site", oneOfEachSite, exclusive | hitsSite | cutsOff, func(s *scene, ms []*machine) {
			s.kill(everything, s.siteOf(ms[0]))
		}},
		{"isolate-site", oneOfEachSite, exclusive | cutsOff, func(s *scene, ms []*machine) {
			s.cut(aroundSite(s, ms))
		}},
		{"cut-site-database", onlyLeader, exclusive | closesPort, func(s *scene, ms []*machine) {
			s.cutPorts(aroundSite(s, ms), s.cfg.Port, databasePorts)
		}},
		{"move", anyMachine, moves | momentary, func(s *scene, ms []*machine) { s.move(ms[0]) }},
		{"move+kill-leader", anyMachine, moves, func(s *scene, ms []*machine) {
			s.move(ms[0])
			s.kill(everything, s.find(leader))
		}},
	}
}

// roles returns the single machines that a configuration has.
func (cfg *Config) roles() []target {
	roles := []target{leader, follower}
	hasLargeSite := slices.Max(cfg.Sites) > 1
	if hasLargeSite {
		roles = append(roles, neighbor)
	}
	if hasLargeSite || !cfg.Witness {
		roles = append(roles, other)
	}
	if cfg.Witness {
		roles = append(roles, witness)
	}
	return roles
}

// catalog returns the faults for a configuration. Those that may need a new cluster come last.
func catalog(cfg Config) []fault {
	actions := slices.Concat(processActions(), networkActions(), diskActions(), combinedActions())
	if slices.Max(cfg.Sites) > 1 {
		actions = append(actions, siteActions()...)
	}
	faults := []fault{{
		name:    "switchover/leader",
		impact:  impact{planned: true, maxOutage: cfg.MaxOutage},
		hurried: true,
		inject:  func(s *scene) { s.switchOver(switchovers) },

		keepsProcesses: true,
	}}
	var combinable, last []fault
	for _, a := range actions {
		for _, t := range a.targets {
			switch f := a.at(t, cfg); {
			case !a.fits(t, cfg):
			case f.destroys:
				last = append(last, f)
			case a.traits&exclusive == 0 && t != all:
				faults, combinable = append(faults, f), append(combinable, f)
			default:
				faults = append(faults, f)
			}
		}
	}
	if cfg.Pairs > 0 || len(cfg.Chores) > 0 {
		random := rand.New(rand.NewPCG(cfg.Seed, 0))
		alone := slices.DeleteFunc(faults, func(f fault) bool { return !f.mayJoinChore })
		return append(choreFaults(cfg, alone, random), pairs(cfg, combinable, random)...)
	}
	return slices.Concat(faults, freezeFaults(cfg), linkFaults(cfg), judgmentFaults(cfg), minorityFaults(cfg),
		outdatedFaults(), last)
}

// fits reports whether an action can have a target in a configuration.
func (a action) fits(t target, cfg Config) bool {
	switch {
	case a.traits&needsNode != 0 && cfg.Manager != nil, a.traits&needsMajority != 0 && cfg.Witness:
		return false
	case t == witness && a.traits&needsDatabase != 0:
		return false
	}
	return t == all || slices.Contains(cfg.roles(), t)
}

func (a action) at(t target, cfg Config) fault {
	f := fault{
		name:         a.name + "/" + string(t),
		impact:       impact{agentDown: a.traits&stopsAgent != 0, destroys: a.traits&losesData != 0 && t == all},
		needsDevice:  a.traits&needsDevice != 0,
		blocksLeader: t == leader && a.traits&(hangsDisk|hangsServer|closesPort) != 0,
		mayJoinChore: t != all && a.traits&(needsMajority|needsSpare|hangsDisk|swapsFiles) == 0,
		inject: func(s *scene) {
			s.hit = s.find(t)
			a.do(s, s.hit)
		},

		keepsProcesses: a.traits&keepsProcesses != 0,
		replacesNode:   a.traits&replacesNode != 0,
	}
	if a.traits&(needsSpare|hitsSite) == 0 {
		f.victims = t
	}
	if t != all {
		f.single, f.maxOutage = true, cfg.MaxOutage
		f.lasts = a.traits&momentary == 0
		f.deposes = a.traits&cutsOff != 0 && t == leader
		if a.traits&hangsDisk != 0 {
			f.maxOutage = cfg.MaxDiskOutage
		} else if a.traits&hangsServer != 0 && t == leader {
			f.maxOutage = cfg.MaxHangOutage
		}
	}
	f.applies = func(s *scene) error {
		switch machines := s.find(t); {
		case len(machines) == 0:
			return inapplicable("the shard has no " + t)
		case a.traits&(needsAgent|needsServer) != 0 && cfg.Embedded != nil:
			return errOneProcess
		case a.traits&needsServer != 0 && !s.hasServer():
			return inapplicable("the agent is its own server")
		case a.traits&needsChildren != 0 && len(serverParents(machines[0])) == 0:
			return inapplicable("the server is a single process")
		case a.traits&needsSpare != 0 && s.spareFor(machines[0]) == nil:
			return inapplicable("the site has no spare machine")
		}
		return nil
	}
	return f
}

// linkFaults cut each link between two members.
func linkFaults(cfg Config) (faults []fault) {
	roles := cfg.roles()
	for i, a := range roles {
		for _, b := range roles[i+1:] {
			if a == leader && b == other {
				continue // it is like the link to the first follower
			}
			cut := action{name: "cut-link-to-" + string(b), traits: keepsProcesses, do: func(s *scene, ms []*machine) {
				s.cut(bothWays(ms, s.find(b)))
			}}
			f := cut.at(a, cfg)
			f.applies = both(f.applies, cut.at(b, cfg).applies)
			faults = append(faults, f)
		}
	}
	return faults
}

// minorityFaults leave only copies that lack acknowledged writes.
func minorityFaults(cfg Config) []fault {
	if cfg.Witness {
		return []fault{{name: "stale-copy/follower", impact: impact{refuses: true}, inject: (*scene).leaveStaleCopies}}
	}
	// The leader and the follower that is behind are a majority, but only the silent follower has all writes.
	outvote := func(prepare func(*scene) (harmLeader func())) func(*scene) {
		return func(s *scene) {
			harmLeader := prepare(s)
			endLag := s.lagFollower()
			s.stop(everything, slices.DeleteFunc(slices.Clone(s.followers), func(m *machine) bool {
				return m == s.find(follower)[0]
			}))
			harmLeader()
			endLag()
			s.wait(s.holdTime)
		}
	}
	return []fault{{
		name:   "lag-follower+stop-other+replace-disk/leader",
		impact: impact{agentDown: true},
		inject: outvote(func(s *scene) func() { return func() { s.replaceDisk(s.find(leader)) } }),
	}, {
		name:        "lag-follower+stop-other+roll-back-disk/leader",
		impact:      impact{agentDown: true},
		needsDevice: true,
		inject:      outvote(func(s *scene) func() { return s.snapshot(s.find(leader), databaseDisk) }),
	}}
}

// outdatedFaults let the leader of an asynchronous group fail when all followers have been cut off for a long time.
func outdatedFaults() []fault {
	afterLag := func(name string, i impact, harm func(*scene, []*machine)) fault {
		return fault{
			name:   "outdate-followers+" + name + "/leader",
			impact: i,
			applies: func(s *scene) error {
				if s.cairn != nil && !s.promises.async {
					return inapplicable("the group is not asynchronous")
				} else if i.agentDown && s.cfg.Embedded != nil {
					return errOneProcess
				}
				return nil
			},
			inject: func(s *scene) {
				s.hit = s.find(leader)
				s.cutDatabase(s.hit)
				s.wait(cmp.Or(s.promises.maxLoss, defaultMaxLoss) + lossSlack + leaseTime)
				s.begin = s.now()
				harm(s, s.hit)
			},
		}
	}
	return []fault{
		afterLag("kill-agent", impact{outdates: true, agentDown: true}, kill(agent)),
		afterLag("kill-machine", impact{outdates: true, crashes: true}, (*scene).crash),
	}
}

// choreFaults run each chore alone, and with two random faults.
func choreFaults(cfg Config, others []fault, random *rand.Rand) (faults []fault) {
	const faultsPerChore = 2
	for _, chore := range cfg.Chores {
		faults = append(faults, fault{
			name:   chore.Name + "/leader",
			impact: impact{planned: true, keepsRole: true},
			inject: func(s *scene) {
				s.startChore(chore)
				s.wait(ChoreTime)
			},
		})
		for _, i := range random.Perm(len(others))[:faultsPerChore] {
			f, inject := others[i], others[i].inject
			f.name = chore.Name + "+" + f.name
			f.maxOutage += chore.Delay
			f.inject = func(s *scene) {
				s.startChore(chore)
				s.wait(choreLead)
				s.begin = s.now()
				inject(s)
			}
			faults = append(faults, f)
		}
	}
	return faults
}

// pairs combine two random faults. Together they may stop all writes.
func pairs(cfg Config, from []fault, random *rand.Rand) (faults []fault) {
	for range cfg.Pairs {
		order := random.Perm(len(from))
		a, b := from[order[0]], from[order[1]]
		faults = append(faults, fault{
			name:        fmt.Sprint(strings.Replace(a.name, "/", "-of-", 1), "+", b.name),
			impact:      impact{agentDown: a.agentDown || b.agentDown},
			needsDevice: a.needsDevice || b.needsDevice,
			applies:     both(a.applies, b.applies),
			inject: func(s *scene) {
				a.inject(s)
				s.wait(warmUp)
				b.inject(s)
				s.wait(s.holdTime)
			},
		})
	}
	return faults
}

func both(a, b func(*scene) error) func(*scene) error {
	return func(s *scene) error {
		if err := a(s); err != nil {
			return err
		}
		return b(s)
	}
}
