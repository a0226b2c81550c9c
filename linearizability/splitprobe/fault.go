package splitprobe

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// Step is a moment during a split or a merge: just before or after a call of the storage.
type Step string

// The steps, in their usual order. Cairn commits the change between AfterYield and BeforeCut.
const (
	AtSplitKey  Step = "split-key" // a failure of this step proposes an invalid key
	AtPrepare   Step = "prepare"
	BeforeYield Step = "before-yield"
	AfterYield  Step = "after-yield"
	BeforeCut   Step = "before-cut"
	AfterCut    Step = "after-cut"
	BeforeLead  Step = "before-lead"
	AfterLead   Step = "after-lead"
)

// Fault makes a step fail or hang. The zero value does nothing.
type Fault struct {
	Step Step
	Hang bool // until the fault is removed, or the call is cancelled
}

// hangInterval is the longest time until a hanging call notices that its fault was removed.
const hangInterval = 20 * time.Millisecond

// Write replaces the fault in the file that a probe reads.
func (f Fault) Write(path string) error {
	raw, err := json.Marshal(f)
	if err != nil {
		return err
	}
	return os.WriteFile(path, raw, 0o644)
}

// fault returns the present fault. A missing or half-written file means that there is none.
func (p *Probe) fault() (f Fault) {
	if raw, err := os.ReadFile(p.faultFile); err == nil {
		_ = json.Unmarshal(raw, &f)
	}
	return f
}

// pass applies the present fault to a step.
func (p *Probe) pass(ctx context.Context, step Step, id shard.ID) error {
	f := p.fault()
	if f.Step != step {
		return nil
	}
	p.print(Record{Kind: Disturbed, Shard: id, Text: string(step)})
	if !f.Hang {
		return fmt.Errorf("injected failure at %s", step)
	}
	backoff := base.Backoff{Min: time.Millisecond, Max: hangInterval}
	for pause := backoff.Min; ctx.Err() == nil && p.fault() == f; pause = backoff.Next(pause) {
		sleep(ctx, pause)
	}
	return ctx.Err()
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

// around applies the present fault before and after a call.
func (p *Probe) around(ctx context.Context, before, after Step, id shard.ID, call func() error) error {
	if err := p.pass(ctx, before, id); err != nil {
		return err
	}
	if err := call(); err != nil {
		return err
	}
	return p.pass(ctx, after, id)
}
