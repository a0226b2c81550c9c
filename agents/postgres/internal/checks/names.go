package checks

import (
	"context"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// watchNames keeps the addresses of all members known until ctx ends, because DNS may be down when one of them takes
// over. It warns about the look-ups that fail.
func (w *Watcher) watchNames(ctx context.Context) {
	resolver := w.local.Machine().Account.Hosts
	refreshedAt := map[string]time.Time{}
	for {
		c := w.local.LatestCopy()
		if term := w.local.Leadership(); term != nil {
			c = term.Members.Load()
		}
		endpoints := []string{w.local.Config().Listen, c.Leader.Endpoint}
		for _, m := range c.Members {
			endpoints = append(endpoints, m.Endpoint)
		}
		var warnings []string
		for _, endpoint := range endpoints {
			host, _, _ := net.SplitHostPort(endpoint) // it may not be known yet
			if time.Since(refreshedAt[host]) >= lookupInterval {
				refreshedAt[host] = time.Now()
				resolver.Refresh(host)
			}
			if warning := resolver.Warning(host); warning != "" && !slices.Contains(warnings, warning) {
				warnings = append(warnings, warning)
			}
		}
		w.local.Warnings().Set(local.TopicNames, strings.Join(warnings, "; "))
		if tasks.Wait(ctx, tasks.Aligned(tasks.UpkeepInterval)) != nil {
			return
		}
	}
}
