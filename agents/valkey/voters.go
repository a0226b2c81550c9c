package valkey

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard"
)

// The replicas that WAIT counts
//
// Cairn moves copies without being asked, so an application cannot know when WAIT has one more replica.
// The module therefore counts only the voters (module/acks.c). The agent updates their list before each observation.
// Cairn removes a voter only after an observation has shown that the others have every write.
//
// In a group without slots, observers count too. An operator adds them knowingly, and its applications allow for them.

// allReplicas is the list of voters with which every replica counts.
const allReplicas = "*"

// countedVoters returns the argument of CAIRN.VOTERS. While the address of a voter is unknown, all replicas count,
// because WAIT would otherwise block although that voter has the write.
func countedVoters(c shard.Copy, withObservers bool) string {
	var addresses []string
	for _, member := range c.Members {
		counts := member.Voter && !member.Leaving || member.Observer && withObservers
		if !counts || member.Replica == c.Replica {
			continue
		}
		address, err := addressOf(member, c.ID)
		if err != nil {
			return allReplicas
		}
		addresses = append(addresses, clusterServer{address: address}.wireAddress())
	}
	slices.Sort(addresses)
	return strings.Join(addresses, " ")
}

// setVoters tells the module which replicas count.
func (d *driver) setVoters(ctx context.Context, c shard.Copy) error {
	_, isCluster := d.slots()
	voters := countedVoters(c, !isCluster /* withObservers */)
	if sent := d.voters.Load(); sent != nil && *sent == voters {
		return nil
	}
	_, err := d.local.do(ctx, "CAIRN.VOTERS", voters)
	if isReply(err) && !isCluster && d.voters.Load() == nil { // the server still has the module of version 0.4
		return nil
	} else if err == nil {
		d.voters.Store(&voters)
	}
	return err
}

// readState returns sections of the local server's INFO, with the true offset of each replica. On a primary, it
// first brings the voters up to date.
func (d *driver) readState(ctx context.Context, sections ...any) (info, error) {
	if d.voters.Load() == nil { // the server has never led under this agent, or has an older module
		return d.local.info(ctx, sections...)
	}
	if c, leads := d.assignment(); leads {
		if err := d.setVoters(ctx, c); err != nil {
			return nil, err
		}
	}
	i, err := d.local.info(ctx, sections...)
	counted := strings.Fields(*d.voters.Load())
	isHidden := func(replica info) bool { return !slices.Contains(counted, replica["ip"]+":"+replica["port"]) }
	if err != nil || !slices.ContainsFunc(i.replicas(), isHidden) {
		return i, err
	}
	offsets, err := redis.Int64Map(d.local.do(ctx, "CAIRN.ACKS"))
	for n, replica := range i.replicas() {
		offset := offsets[replica["ip"]+" "+replica["port"]]
		i[fmt.Sprint("slave", n)] += fmt.Sprint(",offset=", offset) // parsePairs keeps the last value of a key
	}
	return i, err
}
