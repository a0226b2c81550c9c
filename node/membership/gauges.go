package membership

import (
	"math"
	"runtime"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/node/store"
)

// Gauges measures how busy a node is. It belongs to one goroutine, which reads it about once per
// liveness.HeartbeatInterval. Values that take more than a few microseconds to read are read less often.
type Gauges struct {
	cfg   GaugesConfig
	syncs *histogram.Window
	puts  *histogram.Window

	lastReading base.Instant // time of the last reading
	cpu         time.Duration
	snapshots   uint64               // bytes sent and received
	timerDelays [delayReadings]int64 // ring buffer: the timer's delay at the last readings, in microseconds
	next        int                  // next index in timerDelays
	normal      normalLatency
	sizesReadAt base.Instant  // when the sizes were read; 0: never
	bytes       uint64        // size of the replicas' data
	disk        platform.Disk // usage of the store's file system
}

// delayReadings is the number of readings over which the longest timer delay is reported. They span a few seconds.
const delayReadings = 5

// GaugesConfig configures Gauges.
type GaugesConfig struct {
	Node     base.NodeID
	Store    *store.Store
	Engine   engine.Engine
	Puts     *histogram.Histogram
	StoreDir string
}

// NewGauges returns Gauges that measure from now on.
func NewGauges(cfg GaugesConfig) *Gauges {
	return &Gauges{
		cfg:         cfg,
		syncs:       histogram.NewWindow(cfg.Store.SyncLatency()),
		puts:        histogram.NewWindow(cfg.Puts),
		lastReading: cfg.Store.Now(),
		cpu:         platform.CPUTime(),
	}
}

// Load reads all gauges. late is how late the caller's timer has fired, which shows whether the process is short of CPU
// time.
func (g *Gauges) Load(late time.Duration) *metapb.NodeLoad {
	now := g.cfg.Store.Now()
	elapsed := max(now.Sub(g.lastReading), time.Millisecond)
	g.lastReading = now
	leaders, _ := g.cfg.Store.Leaders()
	sn := g.cfg.Store.SnapshotStats()
	moved := sn.BytesSent + sn.BytesReceived
	assert.Debug(moved >= g.snapshots, "the count of the bytes of snapshots has decreased")
	l := &metapb.NodeLoad{
		Replicas:               uint64(g.cfg.Store.Replicas()[g.cfg.Node]),
		Leaders:                uint64(leaders),
		RequestsPerSecond:      math.Round(g.cfg.Store.RequestRate()*10) / 10,
		SnapshotsSending:       sn.Sending,
		SnapshotsReceiving:     sn.Receiving,
		SnapshotBytesPerSecond: uint64(float64(moved-g.snapshots) / elapsed.Seconds()),
	}
	g.snapshots = moved
	cpu := platform.CPUTime()
	l.CpuPermille = uint32(1000 * (cpu - g.cpu) / elapsed / time.Duration(runtime.NumCPU()))
	g.cpu = cpu

	g.timerDelays[g.next] = late.Microseconds()
	g.next = (g.next + 1) % delayReadings
	for _, us := range g.timerDelays {
		l.LateMicros = max(l.LateMicros, us)
	}
	g.syncs.Advance()
	g.puts.Advance()
	sync, _ := g.syncs.P99()
	put, putCount := g.puts.P99()
	l.SyncMicros, l.PutMicros = sync.Microseconds(), put.Microseconds()
	if putCount > 0 && sn.Sending+sn.Receiving == 0 {
		g.normal.learn(float64(put.Microseconds()), elapsed)
	}
	l.PutNormalMicros = int64(g.normal.micros)
	l.Writes = &metapb.Traffic{}
	l.Writes.Requests, l.Writes.Micros = g.cfg.Puts.Sum()
	g.readSizes(now)
	l.Bytes = g.bytes
	if g.disk.Total > 0 {
		l.Store = &metapb.Pool{Id: g.disk.ID, Capacity: int64(g.disk.Total), Used: int64(g.disk.Used)}
	}
	return l
}

// readSizes reads the sizes from the engine and the file system every loadSizesInterval. After an error the old value
// remains; 0 means unknown.
func (g *Gauges) readSizes(now base.Instant) {
	if g.sizesReadAt != 0 && now.Sub(g.sizesReadAt) < loadSizesInterval {
		return
	}
	g.sizesReadAt = now
	all := engine.Span{Start: keys.KeyspaceSpan(0).Start, End: keys.KeyspaceSpan(math.MaxUint64).End}
	if n, err := g.cfg.Engine.Size(all); err == nil {
		g.bytes = n
	}
	if disk, err := platform.DiskOf(g.cfg.StoreDir); err == nil {
		g.disk = disk
	}
}
