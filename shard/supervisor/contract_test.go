package supervisor

import (
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/shardtest"
)

// contractNode implements shardtest.Database.
type contractNode struct {
	*Storage
	*machine
}

func (n contractNode) Close() error { return n.stopAgent(time.Minute) }

// The checks run in real time, and mostly wait. They require a module, because a watchdog lets clients in for a moment
// after the end of a lease, and refuses them for a moment after its return.
func TestStorageKeepsContract(t *testing.T) {
	t.Parallel()
	var all sync.WaitGroup
	for _, k := range []kind{durableModule, volatileModule} {
		all.Go(func() {
			t.Run(k.name, func(t *testing.T) {
				w := newWorld(t, k)
				shardtest.RunAt(t, func(dir, address string) (shardtest.Database, error) {
					m := w.addMachine(shard.Member{Endpoint: address}, dir)
					w.do(func() { clear(w.promoted) }) // each check uses the same epochs
					err := m.startAgent()
					return contractNode{m.agent.Load().Storage, m}, err
				})
			})
		})
	}
	all.Wait()
}
