package valkey

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/agents/valkey/internal/repository"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

// drillKey is the scratch area of a drill: a set in database 0, with the members "drill-ID-ROW". Row 0 shows that the
// set has existed since the drill's first step. In a cluster, the key ends with a hash tag of its shard.
const (
	drillKey    = "cairn:drill"
	drillPrefix = "drill-"
)

// drillScratch starts the name of the directory, beside the data, into which a drill downloads a snapshot.
const drillScratch = "drill"

// Drill implements shard.Driller.
func (b *backups) Drill(ctx context.Context, call shard.DrillCall) (shard.DrillAnswer, error) {
	key := jobKey{shard: call.Shard, id: call.ID}
	switch call.Step {
	case shard.DrillCheck:
		if b.machine.cfg.Backup == nil {
			return shard.DrillAnswer{Refusal: errNoRepository.Error()}, nil
		}
		return shard.DrillAnswer{}, nil
	case shard.DrillRestore:
		return b.drills.poll(key, func(ctx context.Context, report func(shard.DrillAnswer)) shard.DrillAnswer {
			answer, err := b.testRestore(ctx, call.Shard, report)
			if err != nil {
				answer.Failure = err.Error()
			}
			answer.Done = true
			return answer
		}), nil
	case shard.DrillCancel:
		return shard.DrillAnswer{}, b.drills.stop(ctx, func(other jobKey) bool { return other == key })
	}
	if c, leads := b.storage.Assignment(call.Shard); !leads || !c.HasLease() {
		return shard.DrillAnswer{}, errors.New("the server is not the primary")
	}
	// Unlike the agent's usual connection, this one is fenced like that of a client.
	d := b.driverOf(call.Shard)
	client := connectLocally(d.local.address, d.password)
	client.throughModule = false
	defer client.close()
	scratchKey := drillKey
	if slots, isCluster := d.slots(); isCluster {
		scratchKey = slots.tagged(drillKey)
	}
	return useScratchArea(ctx, client, scratchKey, call)
}

// useScratchArea takes one of the steps from shard.DrillBegin to shard.DrillEnd.
func useScratchArea(
	ctx context.Context, c *connection, key string, call shard.DrillCall,
) (answer shard.DrillAnswer, _ error) {
	prefix := fmt.Sprint(drillPrefix, call.ID, "-")
	if call.Step == shard.DrillWrite {
		_, err := c.do(ctx, "SADD", key, fmt.Sprint(prefix, call.Row))
		return answer, err
	}
	sample, err := redis.Strings(c.do(ctx, "SRANDMEMBER", key, drillSample))
	isForeign := func(member string) bool { return !strings.HasPrefix(member, drillPrefix) }
	if hasCode(err, "WRONGTYPE") || slices.ContainsFunc(sample, isForeign) {
		answer.Refusal = "an application uses the key " + key
		return answer, nil
	} else if err != nil {
		return answer, err
	}
	if call.Step == shard.DrillRead {
		answer.Target = shard.NoLog
		answer.Rows, err = readRows(ctx, c, key, prefix)
		return answer, err
	}
	if _, err := c.do(ctx, "UNLINK", key); err != nil || call.Step == shard.DrillEnd {
		return answer, err
	}
	_, err = c.do(ctx, "SADD", key, prefix+"0")
	return answer, err
}

// readRows returns the rows of the drill whose members have a prefix.
func readRows(ctx context.Context, c *connection, key, prefix string) (rows []uint64, _ error) {
	members, err := redis.Strings(c.do(ctx, "SMEMBERS", key))
	if err != nil {
		return nil, err
	}
	if !slices.Contains(members, prefix+"0") {
		return nil, fmt.Errorf("the key %s was deleted or evicted during the drill", key)
	}
	for _, member := range members {
		if row, err := strconv.ParseUint(strings.TrimPrefix(member, prefix), 10, 64); err == nil && row > 0 {
			rows = append(rows, row)
		}
	}
	return rows, nil
}

// testRestore loads the newest backup of a shard beside its copy, as a restore would. An error is evidence against
// that backup.
func (b *backups) testRestore(
	ctx context.Context, id shard.ID, report func(shard.DrillAnswer),
) (answer shard.DrillAnswer, _ error) {
	r, err := b.open(ctx, b.machine.cfg.Backup, id)
	if err != nil {
		return answer, err
	}
	catalog, err := b.list(ctx, r, id)
	if err != nil {
		return answer, err
	}
	if b.isForeign(catalog, id) {
		return answer, fmt.Errorf("%s has the backups of another group", r)
	}
	backup, err := catalog.Choose(repository.Target{})
	if err != nil {
		return answer, err
	}
	parent := filepath.Dir(datadir.RealPath(filepath.Join(b.machine.cfg.serverDir(id), "data")))
	if err := checkFreeSpace(parent, backup.Bytes); err != nil {
		answer.Refusal = err.Error()
		return answer, nil
	}
	dir, err := datadir.MakeScratch(parent, drillScratch)
	if err != nil {
		return answer, err
	}
	defer datadir.RemoveScratch(dir)
	_, notLoaded, err := b.fetchAndVerify(ctx, r, backup, dir, func(p shard.Progress) {
		report(shard.DrillAnswer{Activity: p.Activity})
	})
	if errors.Is(err, errDiskFills) {
		answer.Refusal = err.Error()
		return answer, nil
	}
	answer.Backup = backup.String()
	if notLoaded != "" {
		answer.Unverified = "it has the right checksums, and was not loaded, because " + notLoaded
	}
	return answer, err
}
