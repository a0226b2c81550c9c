package maintenance

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/node/store"
)

// noPeers is the membership of a node that knows no other node.
type noPeers struct{ Members }

func (noPeers) Nodes() []*metapb.NodeRecord { return nil }

// A node that is killed after its survey must still have the state for which the plan was made.
func TestSurveyedStateSurvivesCrash(t *testing.T) {
	eng := engine.NewMem()
	s, err := store.New(store.Config{Engine: eng, Node: 1, Incarnation: 1})
	must(t, err)
	must(t, s.Start(nil /* transport */))
	defer s.Stop()
	b := eng.NewBatch()
	must(t, store.WriteReplica(b, store.FirstDescriptor(100, sharded, 1), 1))
	must(t, b.CommitNoSync())

	m := &Maintenance{
		Replicas: &Replicas{store: s},
		cfg:      Config{Engine: eng, Identity: &metapb.StoreIdentity{NodeId: 1}},
		members:  noPeers{},
	}
	survey, err := m.Survey(t.Context())
	must(t, err)
	d, err := apply.LoadDescriptor(eng.Crash(0 /* keep */), 100)
	must(t, err)
	if len(survey.Replicas) != 1 || d == nil {
		t.Errorf("got %v in the survey and %v after a crash, want r100 in both", survey.Replicas, d)
	}
}
