package shardkv

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/shard"
)

// settings implements shard.Configurable. Try it with
//
//	echo 'commit_delay: 1ms' | cairn config set demo --file - && cairn config rollout demo --wait
type settings struct {
	// commitDelay is a time.Duration. Each write waits until the clock reaches a multiple of it, so that concurrent
	// writes share one disk sync.
	commitDelay atomic.Int64
}

func parseSettings(c shard.Config) (commitDelay time.Duration, err error) {
	var s struct {
		CommitDelay string `json:"commit_delay"`
	}
	in := json.NewDecoder(bytes.NewReader(c.Settings))
	in.DisallowUnknownFields()
	if err := in.Decode(&s); err != nil {
		return 0, err
	}
	if len(c.Features) > 0 {
		return 0, fmt.Errorf("unknown features %q", c.Features)
	}
	return time.ParseDuration(cmp.Or(s.CommitDelay, "0s"))
}

// Configure applies all settings, or none.
func (s *settings) Configure(_ context.Context, c shard.Config) error {
	delay, err := parseSettings(c)
	if err == nil {
		s.commitDelay.Store(int64(delay))
	}
	return err
}

// Verify compares the settings in use with c.
func (s *settings) Verify(_ context.Context, c shard.Config) (v shard.Verification, _ error) {
	want, err := parseSettings(c)
	if got := time.Duration(s.commitDelay.Load()); got != want {
		v.Differences = map[string]string{"commit_delay": got.String()}
	}
	return v, err
}
