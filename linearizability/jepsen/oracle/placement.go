package oracle

import (
	"fmt"
	"math/bits"
	"slices"
	"strings"
)

// This file says what the promise is, and searches for a placement that keeps it.

// set is a set of machines, with one bit for each index.
type set uint8

// voters are the voters of a range. The two halves differ only in a joint configuration.
type voters struct{ old, new set }

// demand is what Cairn can reach from the present state, and therefore must reach.
type demand struct {
	shards []*shardState // these can become healthy
	green  bool          // all shards and all of Cairn's own ranges can become healthy
}

// room is the number of further copies that fit on each machine.
type room [MaxMachines]int

func only(index int) set { return 1 << index }

func (s set) has(index int) bool { return s&only(index) != 0 }

func (s set) size() int { return bits.OnesCount8(uint8(s)) }

func (s set) indexes() (all []int) {
	for i := range MaxMachines {
		if s.has(i) {
			all = append(all, i)
		}
	}
	return all
}

func (s set) String() string {
	var names []string
	for _, i := range s.indexes() {
		names = append(names, fmt.Sprint("node", i+1))
	}
	return "[" + strings.Join(names, " ") + "]"
}

func (s set) hasMajorityIn(alive set) bool { return 2*(s&alive).size() > s.size() }

func (v voters) isJoint() bool { return v.old != v.new }

func (v voters) haveQuorumIn(alive set) bool {
	return v.old.hasMajorityIn(alive) && v.new.hasMajorityIn(alive)
}

func (v voters) String() string {
	if v.isJoint() {
		return fmt.Sprint(v.old, " to ", v.new)
	}
	return v.new.String()
}

// where returns the machines that have a property.
func (o *oracle) where(has func(machine) bool) (found set) {
	for i, m := range o.machines {
		if has(m) {
			found |= only(i)
		}
	}
	return found
}

// zones returns the machines of each true zone.
func (o *oracle) zones() (all []set) {
	for _, m := range o.machines {
		if zone := o.where(func(other machine) bool { return other.Zone == m.Zone }); !slices.Contains(all, zone) {
			all = append(all, zone)
		}
	}
	return all
}

// promisesZones reports whether the cluster must survive the loss of any zone, instead of any machine. That is the
// default as soon as there is a zone for each copy.
func (o *oracle) promisesZones() bool {
	declared := o.where(machine.hasPlainLocality)
	return len(slices.DeleteFunc(o.zones(), func(zone set) bool { return zone&declared == 0 })) >= replicas
}

// domains returns the sets of machines whose loss the cluster must survive.
func (o *oracle) domains() (all []set) {
	if o.promisesZones() {
		return o.zones()
	}
	for i := range o.machines {
		all = append(all, only(i))
	}
	return all
}

// survivesAnyLoss reports whether a majority of the members stays alive after the loss of any domain.
func (o *oracle) survivesAnyLoss(members, alive set) bool {
	return !slices.ContainsFunc(o.domains(), func(lost set) bool { return !members.hasMajorityIn(alive &^ lost) })
}

// placements returns every healthy placement of a shard on the given machines.
func (o *oracle) placements(on set) (all []set) {
	for s := range only(len(o.machines)) {
		if s&on == s && s.size() == replicas && o.survivesAnyLoss(s, s) {
			all = append(all, s)
		}
	}
	return all
}

// isHealthy reports whether a shard keeps its promise.
func (o *oracle) isHealthy(s *shardState) bool {
	return s.serves && len(o.placements(s.copies&o.where(machine.isSound))) > 0
}

func (o *oracle) mustServe(s *shardState) bool {
	return s.voters.haveQuorumIn(o.where(machine.isSound))
}

func (o *oracle) ownRangesHaveQuorums() bool {
	return !slices.ContainsFunc(o.own, func(r ownRange) bool { return !r.voters.haveQuorumIn(o.where(machine.isUp)) })
}

// targets returns the machines on which Cairn can know that a copy helps. It need not trust an odd locality.
func (o *oracle) targets() set {
	if o.promisesZones() {
		return o.where(machine.isSound) & o.where(machine.hasPlainLocality)
	}
	return o.where(machine.isSound)
}

// demand searches all placements that single repairs can reach. A repair needs the quorums of Cairn's own ranges, a
// shard that serves as its source, and room for the new copy. Given these, a shard can reach any placement, by adding
// one copy at a time before it removes another. So only the room makes shards depend on each other.
func (o *oracle) demand() (d demand) {
	if !o.ownRangesHaveQuorums() {
		return d
	}
	var initial room
	for i, m := range o.machines {
		initial[i] = m.room(o.layout)
	}
	placements, reachable := o.placements(o.targets()), map[room]bool{initial: true}
	for _, s := range o.shards {
		if !s.serves || len(place(map[room]bool{initial: true}, s.copies, placements)) == 0 {
			continue
		}
		reachable = place(reachable, s.copies, placements)
		d.shards = append(d.shards, s)
	}
	if len(reachable) == 0 { // the shards compete for room, and Cairn may choose among them
		return demand{}
	}
	d.green = len(d.shards) == len(o.shards)
	return d
}

// place returns the room that can be left after a shard with some copies has moved to any of the placements.
func place(before map[room]bool, copies set, placements []set) map[room]bool {
	after := map[room]bool{}
	for initial := range before {
		for _, p := range placements {
			left := initial
			for _, i := range (p &^ copies).indexes() {
				if left[i] != unlimited {
					left[i]--
				}
			}
			if slices.Min(left[:]) >= 0 {
				after[left] = true
			}
		}
	}
	return after
}
