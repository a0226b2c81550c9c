// Package simulate runs the allocator on simulated clusters. A scenario is a short text with nodes, keyspaces, timed
// events and expectations. The planner is the one of a live cluster (package allocator). The execution of its decisions
// is modeled: copying replicas takes time, targets refuse replicas above a limit, nodes die and are declared dead after
// a delay.
//
// Only tests and benchmarks use this package. The scenarios are in testdata, each followed by its result.
//
// A run is deterministic: the same scenario and seed give the same result. The result compares the number of moved
// replicas with the minimum that any planner would have needed (bound.go), and checks the expectations of the scenario.
//
// # Scenario syntax
//
// Each line has one statement; # starts a comment. Durations have Go's syntax (90s, 10m), sizes have kB, MB, GB or TB.
//
//	seed 7                      seed of the random generator
//	for 2h                      duration of the run; by default it ends when the cluster is idle after the last event
//	schedulers 4                number of planners; each sees only its share of the ranges, and notices the other
//	                            planners only when a node refuses a replica
//	rate 64MB                   bytes per second that a node can send, and receive
//	slots 4                     replicas that a node receives at once; it refuses further ones
//	suspect 3s                  delay until a dead node is suspect
//	catchup 5s                  delay until the replicas of a recovered node have caught up
//	ask 1s, step 1s, sample 10s intervals at which planners run, the model advances, and nodes report their usage
//	window 30m                  a replica that returns to a node within this time counts as ping-pong
//	policy moves-per-node=4 moves=64 imbalance=0.05 balance=off failed-share=0.4 failed-tier=zone failed-after=5m
//	nodes 9 region=eu,eu,us zone=a..c attributes=ssd,hdd,- disk=1TB,4TB weight=1,4
//	keyspace k ranges=1000 replicas=3 size=lognormal(64MB,0.8) load=zipf(5000,1.1) noise=0.1 on=n1,n2,n3
//	         constraints="+region=eu:2 -zone=a ~ssd" leaders="+region=eu"
//
// (Each statement is on one line.) Comma-separated values of nodes are assigned round-robin; a..c stands for a,b,c and
// z1..z3 for z1,z2,z3. All keys except disk, weight and attributes are tiers of the locality, in the order in which
// they are written. The attributes of one node are joined with +; - means none. Sizes and loads of ranges are a number,
// uniform(LOW,HIGH), lognormal(MEDIAN,SIGMA), or zipf(TOTAL,EXPONENT). Initially, replicas are placed so that the
// planner would move none. With on=, they are on the listed nodes, and the first node leads.
//
// Events, where nodes are given as n4, a list, or zone=b:
//
//	at 10m add 3 nodes zone=d
//	at 20m fail n4              and: recover, drain, undrain, cordon, uncordon, decommission, recommission, slow,
//	                            well (ends slow)
//	at 30m restart rolling down=10s [zone=b]
//	at 30m hot spot wanders every 1m over keyspace k share=0.3 for 20m
//	at 40m load k doubles       and: halves, x 1.5
//	at 50m keyspace k replicas=5
//	at 50m policy moves=128
//	then fail n5                when the cluster is idle after the preceding events
//
// Expectations hold at a time (at 25m expect …), before the next event (then expect …), or at the end of the run:
//
//	at 25m expect imbalance count <= 1.05      maximum over mean; also: bytes, load, leaders
//	expect worst violations = 0                at any time of the run; violations: ranges that violate a constraint
//	expect unavailable = 0                     ranges without a quorum
//	expect under-replicated = 0                ranges with too few replicas on live nodes
//	expect undiverse zone = 0                  ranges whose replicas could be spread over more zones
//	expect moves <= 1.05 x bound               since the last event; also: transfers, bytes
//	expect rest <= 10m                         time from the last event to the last activity
//	expect twice = 0                           replicas that were added to a node and removed again
//	expect total moves <= 1.05 x bound         in the whole run
//	expect pingpong = 0                        also: refused (reservations), fullness (of the fullest disk, 0 to 1)
//	expect replicas n4 = 0                     also: leaders n4
//	expect withheld constraint > 0             ranges for which the planner cannot reach the goal named "constraint"
package simulate
