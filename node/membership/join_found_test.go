package membership

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestExpectedNodesFoundOneCluster(t *testing.T) {
	ms := newWorld(t).machines(3)
	for _, m := range ms {
		m.cfg = JoinConfig{Addresses: addresses(ms), Expect: 3}
		m.start()
	}
	oneCluster(t, ms)
	if ms[0].store.founded != 1 {
		t.Error("the cluster was not founded by the node with the lowest address")
	}
}

func TestExpectOneNode(t *testing.T) {
	m := newWorld(t).machines(1)[0]
	m.cfg = JoinConfig{Addresses: []string{m.address}, Expect: 1}
	m.start()
	oneCluster(t, []*machine{m})
}

func TestSoleFounderListensBeforeItFounds(t *testing.T) {
	m := newWorld(t).machines(1)[0]
	m.cfg = JoinConfig{Expect: 1, ListenTime: 100 * time.Millisecond}
	began := time.Now()
	m.start()
	oneCluster(t, []*machine{m})
	if took := time.Since(began); took < m.cfg.ListenTime {
		t.Errorf("the cluster was founded after %s, want at least %s", took, m.cfg.ListenTime)
	}
}

func TestCallOfMemberStopsSoleFounderButNotInit(t *testing.T) {
	j, err := NewJoiner(JoinConfig{
		Store:  newMemStore(),
		Expect: 1,
		Self:   &metapb.NodeRecord{Address: "db1:7400", Version: base.Release},
	})
	if err != nil {
		t.Fatal(err)
	}
	j.OnMemberCall("10.0.0.2")
	waiting, err := j.round(t.Context()) // without Run, the time to listen is over
	if err != nil || waiting == nil || !contains(waiting, "a node on 10.0.0.2 expects a member") {
		t.Fatalf("round: got %v and error %v, want the node to wait because of the call", waiting, err)
	}
	if _, err := j.Init(t.Context()); err != nil {
		t.Errorf("Init: got error %v, want a new cluster", err)
	}
}

// A process ends at each of its writes, before or after it is durable. The node then restarts on the same store.
func TestCrashWhileFounding(t *testing.T) {
	for victim := range 3 {
		for _, late := range []bool{false, true} {
			for write := 1; write <= 2; write++ {
				t.Run(fmt.Sprintf("node %d, write %d, late %v", victim, write, late), func(t *testing.T) {
					ms := newWorld(t).machines(3)
					ms[victim].store.failAt, ms[victim].store.failLate = write, late
					for _, m := range ms {
						m.cfg = JoinConfig{Addresses: addresses(ms), Expect: 3}
						m.start()
					}
					<-ms[victim].store.crashed
					ms[victim].stop()
					ms[victim].start()
					oneCluster(t, ms)
				})
			}
		}
	}
}

func TestOthersJoinAfterInit(t *testing.T) {
	ms := newWorld(t).machines(3)
	for _, m := range ms {
		m.cfg = JoinConfig{Addresses: addresses(ms)}
		m.start()
	}
	if _, err := ms[1].init(); err != nil {
		t.Fatal(err)
	}
	oneCluster(t, ms)
	_, err := ms[1].init()
	wantRefused(t, err, "is already n1 of cluster")
	_, err = ms[0].init()
	wantRefused(t, err, "of cluster")
}

func TestInitWithoutJoinList(t *testing.T) {
	m := newWorld(t).machines(1)[0]
	m.start()
	resp, err := m.init()
	if err != nil || resp.ClusterId == 0 || resp.NodeId != 1 {
		t.Fatalf("Init: got %v, error %v; want node 1 of a new cluster", resp, err)
	}
	oneCluster(t, []*machine{m})
}

func TestInitIsRefusedIfAClusterExists(t *testing.T) {
	ms := newWorld(t).machines(2)
	ms[0].start()
	if _, err := ms[0].init(); err != nil {
		t.Fatal(err)
	}
	// The second node is not started, since it would join by itself.
	e, err := NewJoiner(JoinConfig{Store: ms[1].store, Addresses: addresses(ms[:1]),
		Self: &metapb.NodeRecord{Address: ms[1].address, Version: base.Release}})
	if err != nil {
		t.Fatal(err)
	}
	_, err = e.Init(t.Context())
	wantRefused(t, err, ms[0].address)
	if ms[1].store.id.ClusterId != 0 {
		t.Error("a refused init wrote an identity")
	}
}

// Init is called on one to three nodes, while the nodes found a cluster by themselves.
func TestInitDuringFounding(t *testing.T) {
	for round := range 20 {
		ms := newWorld(t).machines(3)
		for _, m := range ms {
			m.cfg = JoinConfig{Addresses: addresses(ms), Expect: 3}
			m.start()
		}
		var wg sync.WaitGroup
		for i := range 1 + round%3 {
			wg.Go(func() {
				if _, err := ms[2-i].init(); err != nil && !isRefused(err) {
					t.Errorf("Init: got error %v, want none or a refusal", err)
				}
			})
		}
		wg.Wait()
		oneCluster(t, ms)
		for _, m := range ms {
			m.stop()
		}
	}
}

// An Init that was refused or interrupted leaves a consent with Init set. Its node refuses all other candidates, so it
// must found the cluster itself.
func TestInterruptedInitDeterminesFounder(t *testing.T) {
	ms := newWorld(t).machines(3)
	ms[2].store.consent = consentTo(ms[2], true)
	expectFounder(t, ms, ms[2])
}

// The others may consent to a candidate before it consents to itself. If it is then refused once, its own consent names
// another node, and all would wait for it.
func TestConsentOfAllOthersMakesACandidate(t *testing.T) {
	ms := newWorld(t).machines(3)
	ms[0].store.consent = consentTo(ms[1], true)
	ms[1].store.consent = consentTo(ms[0], false)
	ms[2].store.consent = consentTo(ms[1], true)
	expectFounder(t, ms, ms[1])
}

// expectFounder starts machines that expect each other, and checks which of them founds the cluster.
func expectFounder(t *testing.T, ms []*machine, founder *machine) {
	t.Helper()
	for _, m := range ms {
		m.cfg = JoinConfig{Addresses: addresses(ms), Expect: len(ms)}
		m.start()
	}
	oneCluster(t, ms)
	if founder.store.founded != 1 {
		t.Errorf("the cluster was not founded by %s", founder.address)
	}
}

func TestConcurrentInitsFoundOneCluster(t *testing.T) {
	for range 20 {
		ms := newWorld(t).machines(2)
		for _, m := range ms {
			m.cfg = JoinConfig{Addresses: addresses(ms)}
			m.start()
		}
		var wg sync.WaitGroup
		var errs [2]error
		for i, m := range ms {
			wg.Go(func() { _, errs[i] = m.init() })
		}
		wg.Wait()
		if errs[0] != nil && errs[1] != nil {
			t.Fatalf("both inits failed: %v; %v", errs[0], errs[1])
		}
		oneCluster(t, ms)
		for _, m := range ms {
			m.stop()
		}
	}
}

func contains(err error, text string) bool { return strings.Contains(err.Error(), text) }

func wantRefused(t *testing.T, err error, text string) {
	t.Helper()
	if !isRefused(err) || !strings.Contains(err.Error(), text) {
		t.Errorf("got error %v, want a refusal with %q", err, text)
	}
}

func consentTo(m *machine, init bool) *clusterpb.ConsentRequest {
	return &clusterpb.ConsentRequest{CandidateStoreUuid: m.store.id.StoreUuid, CandidateAddress: m.address, Init: init}
}

func requestConsent(t *testing.T, of *machine, c *clusterpb.ConsentRequest, granted bool, reason string) {
	t.Helper()
	resp, err := of.joiner.Consent(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	if resp.Granted != granted || !strings.Contains(resp.Reason, reason) {
		t.Errorf("consent of %s to %s: got %v, want granted %t with %q",
			of.address, c.CandidateAddress, resp, granted, reason)
	}
	if held, _ := of.store.Consent(); granted && !proto.Equal(held, c) {
		t.Errorf("stored consent: got %v, want %v", held, c)
	}
}

func TestConsentNamesOneCandidate(t *testing.T) {
	ms := newWorld(t).machines(4)
	for _, m := range ms {
		m.start() // without addresses it only answers
	}
	a, b, c, voter := ms[0], ms[1], ms[2], ms[3]
	requestConsent(t, voter, consentTo(b, false), true, "")
	requestConsent(t, voter, consentTo(b, false), true, "")
	requestConsent(t, voter, consentTo(c, false), false, "has consented to "+b.address)
	// a precedes b, and b consents to a when the voter asks it.
	requestConsent(t, voter, consentTo(a, false), true, "")
	if held, _ := b.store.Consent(); !sameCandidate(held, consentTo(a, false)) {
		t.Errorf("consent of b: got %v, want one to a", held)
	}
	// c precedes a because of Init.
	requestConsent(t, voter, consentTo(c, true), true, "")
	requestConsent(t, voter, consentTo(a, false), false, "has consented to "+c.address)
}

func TestConsentToFounderIsFinal(t *testing.T) {
	ms := newWorld(t).machines(3)
	for _, m := range ms {
		m.start()
	}
	requestConsent(t, ms[2], consentTo(ms[1], false), true, "")
	if _, err := ms[1].init(); err != nil {
		t.Fatal(err)
	}
	requestConsent(t, ms[2], consentTo(ms[0], false), false, "already part of cluster")
	ms[1].stop()
	requestConsent(t, ms[2], consentTo(ms[0], false), false, "is unreachable")
	ms[1].store = newMemStore()
	ms[1].start()
	requestConsent(t, ms[2], consentTo(ms[0], false), false, "another store is at that address")
}

func TestConsentIsStoredBeforeItIsGranted(t *testing.T) {
	ms := newWorld(t).machines(2)
	ms[0].store.failAt = 1
	ms[0].start()
	if resp, err := ms[0].joiner.Consent(t.Context(), consentTo(ms[1], false)); err == nil {
		t.Errorf("consent that cannot be stored: got %v, want an error", resp)
	}
}

func TestRunEndsWithItsContext(t *testing.T) {
	m := newWorld(t).machines(1)[0]
	m.start()
	m.cancel()
	if r := m.wait(); !errors.Is(r.err, context.Canceled) {
		t.Errorf("got error %v, want %v", r.err, context.Canceled)
	}
}
