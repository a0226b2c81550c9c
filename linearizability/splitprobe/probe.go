// Package splitprobe observes and disturbs a storage whose shards split and merge. A Probe sits between Cairn and the
// storage. It prints when its process may serve which keys, and makes calls fail or hang on request. A Journal reads
// the output of all probes, and checks that each key has one leader at a time.
package splitprobe

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
)

// Storage is a storage whose shards can split.
type Storage interface {
	shard.Storage
	shard.Splitter
	shard.Capable
}

// Probe wraps a Storage. It is safe for concurrent use.
type Probe struct {
	Storage
	out       io.Writer
	faultFile string

	mu       sync.Mutex
	leases   map[shard.ID]*lease
	prepared map[shard.ID]bool // the sources of planned cuts
	fresh    map[shard.ID]bool // the results of cuts that have not led here yet
}

// lease is the right of a local leader to serve.
type lease struct {
	copy     shard.Copy
	held     bool          // at the latest sample
	lastHeld time.Duration // 0: never
}

const (
	// BucketSuffix ends the common prefix of keys that a transaction may use together. A probe never proposes a split
	// key that separates them.
	BucketSuffix = "/bucket/"
	// sampleInterval is how often a probe checks its leases, besides the checks that the storage makes.
	sampleInterval = 20 * time.Millisecond
	// listInterval is how often a probe lists the copies of its storage.
	listInterval = 500 * time.Millisecond
)

// New returns a probe that prints to out, which must be safe for concurrent use, and reads its Fault from a file.
func New(s Storage, out io.Writer, faultFile string) *Probe {
	return &Probe{
		Storage:   s,
		out:       out,
		faultFile: faultFile,
		leases:    map[shard.ID]*lease{},
		prepared:  map[shard.ID]bool{},
		fresh:     map[shard.ID]bool{},
	}
}

// Run observes the storage until ctx ends.
func (p *Probe) Run(ctx context.Context) {
	var lister sync.WaitGroup
	defer lister.Wait()
	lister.Go(func() { p.listCopies(ctx) }) // Status may block on a disk, which must not delay the samples
	for ; ctx.Err() == nil; sleep(ctx, sampleInterval) {
		p.mu.Lock()
		for _, l := range p.leases {
			p.sample(l, l.copy.HasLease)
		}
		p.mu.Unlock()
	}
	p.mu.Lock()
	ids := slices.Collect(maps.Keys(p.leases))
	p.mu.Unlock()
	for _, id := range ids {
		p.endLease(id, math.MaxUint64)
	}
}

func (p *Probe) listCopies(ctx context.Context) {
	for printed := ""; ctx.Err() == nil; sleep(ctx, listInterval) {
		all, err := p.Storage.Status(ctx)
		var ids []shard.ID
		for i := range all {
			if !all[i].Held.Missing {
				ids = append(ids, all[i].ID)
			}
		}
		if text := listText(ids); err == nil && text != printed {
			printed = text
			p.print(Record{Kind: Copies, Text: text})
		}
	}
}

func listText(ids []shard.ID) string { return fmt.Sprint(slices.Sorted(slices.Values(ids))) }

// Status only forwards the call. It is a seam of package instrument, which must not disturb the probe's own calls.
func (p *Probe) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	return p.Storage.Status(ctx, ids...)
}

// Fence implements shard.Storage.
func (p *Probe) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	p.endLease(id, e)
	return p.Storage.Fence(ctx, id, e)
}

// Follow implements shard.Storage.
func (p *Probe) Follow(ctx context.Context, c shard.Copy) error {
	p.endLease(c.ID, c.Epoch)
	return p.Storage.Follow(ctx, c)
}

// Drop implements shard.Storage.
func (p *Probe) Drop(ctx context.Context, id shard.ID) error {
	p.endLease(id, math.MaxUint64)
	return p.Storage.Drop(ctx, id)
}

// Confirm implements shard.Storage.
func (p *Probe) Confirm(ctx context.Context, c shard.Copy) error {
	return p.Storage.Confirm(ctx, p.observed(c))
}

// Lead implements shard.Storage.
func (p *Probe) Lead(ctx context.Context, c shard.Copy) error {
	lead := func() error { return p.lead(ctx, c) }
	if !p.has(p.fresh, c.ID) {
		return lead()
	}
	return p.around(ctx, BeforeLead, AfterLead, c.ID, lead)
}

func (p *Probe) lead(ctx context.Context, c shard.Copy) error {
	p.endLease(c.ID, c.Epoch)
	opening := leaderRecord(Opening, &c, now())
	if all, _ := p.Storage.Status(ctx, c.ID); len(all) > 0 { // the first leader of a group has no copy yet
		opening.Position = all[0].Held.Position
	}
	p.print(opening)
	if err := p.Storage.Lead(ctx, p.observed(c)); err != nil {
		return err
	}
	p.print(leaderRecord(Opened, &c, now()))
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.fresh, c.ID)
	if l := p.leases[c.ID]; l == nil || l.copy.Epoch < c.Epoch {
		p.leases[c.ID] = &lease{copy: c}
	} else if l.copy.Epoch == c.Epoch {
		l.copy = c
	}
	return nil
}

// Yield implements shard.Storage. The probe keeps observing the lease: a storage may rely on nothing else, so the lease
// must end before a successor leads.
func (p *Probe) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	if !p.has(p.prepared, id) {
		return p.Storage.Yield(ctx, id, e, to)
	}
	var end shard.Position
	err := p.around(ctx, BeforeYield, AfterYield, id, func() (err error) {
		end, err = p.Storage.Yield(ctx, id, e, to)
		return err
	})
	return end, err
}

// SplitKey implements shard.Splitter.
func (p *Probe) SplitKey(ctx context.Context, id shard.ID, byLoad bool) ([]byte, error) {
	var span shard.Span
	p.mu.Lock()
	if l := p.leases[id]; l != nil {
		span = l.copy.Keys.Span
	}
	p.mu.Unlock()
	if p.pass(ctx, AtSplitKey, id) != nil {
		return []byte([]string{span.Start, span.End}[rand.IntN(2)]), ctx.Err()
	}
	key, err := p.Storage.SplitKey(ctx, id, byLoad)
	if i := bytes.Index(key, []byte(BucketSuffix)); i >= 0 {
		key = key[:i+len(BucketSuffix)]
		if string(key) <= span.Start {
			return nil, err
		}
	}
	return key, err
}

// PrepareCut implements shard.Splitter.
func (p *Probe) PrepareCut(ctx context.Context, c shard.Cut) error {
	p.mark(p.prepared, c.From)
	p.mark(p.fresh, c.To) // a storage without data gets no Cut
	if err := p.pass(ctx, AtPrepare, c.From[0].ID); err != nil {
		return err
	}
	return p.Storage.PrepareCut(ctx, c)
}

// Cut implements shard.Splitter.
func (p *Probe) Cut(ctx context.Context, c shard.Cut) error {
	p.mark(p.fresh, c.To)
	return p.around(ctx, BeforeCut, AfterCut, c.From[0].ID, func() error {
		for _, source := range c.From {
			p.endLease(source.ID, math.MaxUint64)
		}
		return p.Storage.Cut(ctx, c)
	})
}

func (p *Probe) mark(set map[shard.ID]bool, parts []shard.Part) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, part := range parts {
		set[part.ID] = true
	}
}

func (p *Probe) has(set map[shard.ID]bool, id shard.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return set[id]
}

// observed returns a Copy whose checks of the lease also count as samples.
func (p *Probe) observed(c shard.Copy) shard.Copy {
	observe := func(check func() bool) func() bool {
		return func() bool {
			p.mu.Lock()
			defer p.mu.Unlock()
			if l := p.leases[c.ID]; l != nil && l.copy.Epoch == c.Epoch {
				return p.sample(l, check)
			}
			return check()
		}
	}
	c.Leads, c.HasLease = observe(c.Leads), observe(c.HasLease)
	return c
}

// sample checks a lease. It reads the clock before the check for LastHeld, and after it for FirstHeld, so no pause of
// the process can falsify a record. p.mu is held.
func (p *Probe) sample(l *lease, check func() bool) bool {
	before, held := now(), check()
	switch {
	case held && l.lastHeld == 0:
		p.print(leaderRecord(FirstHeld, &l.copy, now()))
	case !held && l.held:
		p.print(leaderRecord(LastHeld, &l.copy, l.lastHeld))
	}
	l.held = held
	if held {
		l.lastHeld = before
	}
	return held
}

// endLease stops observing the lease of a shard if its epoch is below a limit.
func (p *Probe) endLease(id shard.ID, limit shard.Epoch) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if l := p.leases[id]; l != nil && l.copy.Epoch < limit {
		p.sample(l, func() bool { return false })
		delete(p.leases, id)
	}
}

func leaderRecord(kind Kind, c *shard.Copy, at time.Duration) Record {
	return Record{Kind: kind, Shard: c.ID, Span: c.Keys.Span, Epoch: c.Epoch, At: at}
}

func (p *Probe) print(r Record) { fmt.Fprintln(p.out, r) }
