package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/shard"
)

// Field numbers of routes.proto.
const (
	responseRoutes, responseComplete = 3, 5
	routeShard, routeLeaderNode      = 1, 6
)

// smallNodeLeaders is enough for a median. The balancer may add some more before it stops.
const smallNodeLeaders = 20

// followers are clients of the stream of routes, each with its own connection. They share the machine with the nodes,
// so they keep no map, and decode only the shard and the leader of each route.
type followers struct {
	count    int64
	maps     atomic.Int64 // followers that have their first map
	retries  atomic.Int64 // streams that were refused
	mapBytes atomic.Int64 // of all first maps
	messages atomic.Int64 // later responses that have routes
	failure  atomic.Pointer[error]

	former   []atomic.Uint64 // by shard: the node of the former leader; 0: the leader has not changed
	informed []atomic.Int64  // by shard: the followers that know a new leader
	firstAt  []atomic.Int64  // by shard: when the first follower got it, in Unix nanoseconds
	lastAt   []atomic.Int64  // likewise, for the last follower
}

// routes measures what the followers of node 0 cost that node, and how soon they know the successors of a killed node.
func (m *cairnManager) routes(ctx context.Context, out *report.Block) error {
	db := m.db
	if err := m.cli(ctx, "policy", "set", "balance=off"); err != nil {
		return err
	}
	served := db.processes[0]
	before, err := m.idleUsage(ctx, served)
	if err != nil {
		return err
	}
	following, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	f := &followers{
		count:    int64(db.followers),
		former:   make([]atomic.Uint64, db.shards),
		informed: make([]atomic.Int64, db.shards),
		firstAt:  make([]atomic.Int64, db.shards),
		lastAt:   make([]atomic.Int64, db.shards),
	}
	start := time.Now()
	cpu, err := cpuDuring(func() error {
		for range db.followers {
			wg.Go(func() { f.failure.CompareAndSwap(nil, new(f.follow(following, db.ManagerAddresses[0]))) })
		}
		return f.await(ctx, "the first maps", func() bool { return f.maps.Load() == f.count })
	}, served)
	if err != nil {
		return err
	}
	out.Add("first map, kB", float64(f.mapBytes.Load())/float64(f.count)/1000)
	out.Add("all first maps, s", time.Since(start).Seconds())
	out.Add("all first maps, CPU s", cpu[0])
	out.Add("all first maps, retries", float64(f.retries.Load()))
	after, err := m.idleUsage(ctx, served)
	if err != nil {
		return err
	}
	out.Add("idle cores without followers", before.cores)
	out.Add("idle cores with followers", after.cores)
	out.Add("memory without followers, MB", before.megabytes)
	out.Add("memory with followers, MB", after.megabytes)
	if err := m.killSmallNode(ctx, f, out); err != nil {
		return err
	}
	if err := m.killBusyNode(ctx, f, out); err != nil {
		return err
	}
	return m.cli(ctx, "policy", "set", "balance=on")
}

// killSmallNode adds a node, lets it lead a few shards, and kills it. Unlike the failover of thousands of shards, that
// does not saturate a small machine.
func (m *cairnManager) killSmallNode(ctx context.Context, f *followers, out *report.Block) error {
	db := m.db
	small := db.InitialNodes + 1
	if err := db.startNode(small); err != nil {
		return err
	}
	if err := m.cli(ctx, "policy", "set", "balance=on"); err != nil {
		return err
	}
	err := await(ctx, "the new node to lead", func() bool { return len(db.ledBy(small)) >= smallNodeLeaders })
	if err = errors.Join(err, m.cli(ctx, "policy", "set", "balance=off")); err != nil {
		return err
	}
	// The moves in progress must end, so that the followers do not mistake a previous leader for a successor.
	if err := load.Sleep(ctx, 2*warmup); err != nil {
		return err
	}
	ids := db.ledBy(small)
	out.Add("small node, failovers", float64(len(ids)))
	for _, id := range ids {
		f.former[id].Store(db.routes.Route(id).Leader.Node)
	}
	db.timeline.reset()
	cpu, err := cpuDuring(func() error {
		db.kill(small)
		return f.awaitSuccessors(ctx, &db.timeline, ids...)
	}, db.processes[0])
	if err != nil {
		return err
	}
	f.recordDelays(&db.timeline, ids, "small node", out)
	out.Add("small node, CPU s", cpu[0])
	return db.startNode(small)
}

// killBusyNode kills the node with the most leaders. The other survivors show what the failover would have cost node 0
// without followers.
func (m *cairnManager) killBusyNode(ctx context.Context, f *followers, out *report.Block) error {
	db := m.db
	victim := db.busiest()
	led := slices.DeleteFunc(db.ledBy(victim), func(id shard.ID) bool { return f.former[id].Load() != 0 })
	for _, id := range led {
		f.former[id].Store(db.routes.Route(id).Leader.Node)
	}
	survivors := []*cluster.Process{db.processes[0]}
	for node, process := range db.processes {
		if node != 0 && node != victim {
			survivors = append(survivors, process)
		}
	}
	db.timeline.reset()
	f.messages.Store(0)
	start := time.Now()
	cpu, err := cpuDuring(func() error {
		db.kill(victim)
		return f.awaitSuccessors(ctx, &db.timeline, led...)
	}, survivors...)
	if err != nil {
		return err
	}
	out.Add("busy node, failovers", float64(len(led)))
	out.Add("busy node, all failovers, s", time.Since(start).Seconds())
	f.recordDelays(&db.timeline, led, "busy node", out)
	out.Add("busy node, responses per follower", float64(f.messages.Load())/float64(f.count))
	var others float64
	for _, seconds := range cpu[1:] {
		others += seconds / float64(len(cpu)-1)
	}
	out.Add("busy node, CPU s with followers", cpu[0])
	out.Add("busy node, CPU s of another node", others)
	return db.startNode(victim)
}

func (f *followers) awaitSuccessors(ctx context.Context, t *timeline, ids ...shard.ID) error {
	isPending := func(id shard.ID) bool { return f.lastAt[id].Load() == 0 || t.electedAt(id).IsZero() }
	return f.await(ctx, "all followers to know the successors", func() bool {
		return !slices.ContainsFunc(ids, isPending)
	})
}

// recordDelays records the times from the election of each successor until the first and the last follower knew it.
func (f *followers) recordDelays(t *timeline, ids []shard.ID, event string, out *report.Block) {
	var untilFirst, untilLast []time.Duration
	for _, id := range ids {
		electedAt := t.electedAt(id)
		untilFirst = append(untilFirst, max(0, time.Unix(0, f.firstAt[id].Load()).Sub(electedAt)))
		untilLast = append(untilLast, max(0, time.Unix(0, f.lastAt[id].Load()).Sub(electedAt)))
	}
	out.AddQuantiles(event+", first follower", untilFirst)
	out.AddQuantiles(event+", last follower", untilLast)
}

type idleUsage struct{ cores, megabytes float64 }

func (m *cairnManager) idleUsage(ctx context.Context, p *cluster.Process) (idleUsage, error) {
	if err := load.Sleep(ctx, warmup); err != nil {
		return idleUsage{}, err
	}
	rates, err := load.Rates(ctx, m.db.Length, p.CPUSeconds)
	if err != nil {
		return idleUsage{}, err
	}
	usage, err := cluster.UsageOf(p.PID())
	return idleUsage{rates[0], usage.Resident / 1e6}, err
}

// cpuDuring returns the CPU seconds that each process has used while event ran.
func cpuDuring(event func() error, processes ...*cluster.Process) (used []float64, err error) {
	used = make([]float64, len(processes))
	add := func(sign float64) {
		for i, p := range processes {
			seconds, processErr := p.CPUSeconds()
			used[i], err = used[i]+sign*seconds, errors.Join(err, processErr)
		}
	}
	add(-1)
	err = errors.Join(err, event())
	add(1)
	return used, err
}

// await is like the function await, but fails if the stream of a follower has ended.
func (f *followers) await(ctx context.Context, what string, done func() bool) error {
	err := await(ctx, what, func() bool { return f.failure.Load() != nil || done() })
	if failure := f.failure.Load(); failure != nil {
		return fmt.Errorf("a stream of routes has ended: %w", *failure)
	}
	return err
}

// follow runs one follower until its stream ends.
func (f *followers) follow(ctx context.Context, address string) error {
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	for hasMap := false; ; {
		// A node that is busy with the other first maps may refuse a stream. Any client would try again.
		if err := f.receive(ctx, conn, &hasMap); status.Code(err) != codes.Unavailable || hasMap {
			return err
		}
		f.retries.Add(1)
	}
}

// receive reads one stream until it ends. It sets hasMap when the first map is complete.
func (f *followers) receive(ctx context.Context, conn *grpc.ClientConn, hasMap *bool) error {
	stream, err := clusterpb.NewClusterClient(conn).WatchRoutes(ctx,
		&clusterpb.WatchRoutesRequest{Group: shardGroup}, grpc.ForceCodec(scanningCodec{}))
	if err != nil {
		return err
	}
	isInformed := make([]bool, len(f.former))
	var learned []uint64 // in the present update
	for {
		var isComplete, hasRoutes bool
		err := stream.RecvMsg(func(response []byte) {
			if !*hasMap {
				f.mapBytes.Add(int64(len(response)))
			}
			scan(response, func(field protowire.Number, _ uint64, route []byte) {
				isComplete = isComplete || field == responseComplete
				if field != responseRoutes || !*hasMap {
					return
				}
				hasRoutes = true
				id, leader := scanRoute(route)
				if former := f.former[id].Load(); former != 0 && leader != former && leader != 0 && !isInformed[id] {
					isInformed[id], learned = true, append(learned, id)
				}
			})
		})
		if err != nil {
			return err
		}
		if hasRoutes {
			f.messages.Add(1)
		}
		if !isComplete {
			continue
		}
		if !*hasMap {
			*hasMap = true
			f.maps.Add(1)
		}
		for _, id := range learned {
			informed := f.informed[id].Add(1)
			if informed == 1 {
				f.firstAt[id].Store(time.Now().UnixNano())
			}
			if informed == f.count {
				f.lastAt[id].Store(time.Now().UnixNano())
			}
		}
		learned = learned[:0]
	}
}

func scanRoute(route []byte) (id, leader uint64) {
	scan(route, func(field protowire.Number, number uint64, _ []byte) {
		switch field {
		case routeShard:
			id = number
		case routeLeaderNode:
			leader = number
		}
	})
	return id, leader
}

// scan calls visit for each field of a message that has only numbers and bytes.
func scan(message []byte, visit func(_ protowire.Number, number uint64, bytes []byte)) {
	for len(message) > 0 {
		field, kind, tagSize := protowire.ConsumeTag(message)
		var number uint64
		var bytes []byte
		var size int
		if kind == protowire.VarintType {
			number, size = protowire.ConsumeVarint(message[tagSize:])
		} else {
			bytes, size = protowire.ConsumeBytes(message[tagSize:])
		}
		visit(field, number, bytes)
		message = message[tagSize+size:]
	}
}

// scanningCodec passes the bytes of each response to a function.
type scanningCodec struct{}

// Name implements encoding.Codec.
func (scanningCodec) Name() string { return "proto" }

// Marshal implements encoding.Codec.
func (scanningCodec) Marshal(v any) ([]byte, error) { return proto.Marshal(v.(proto.Message)) }

// Unmarshal implements encoding.Codec.
func (scanningCodec) Unmarshal(data []byte, v any) error {
	v.(func([]byte))(data)
	return nil
}
