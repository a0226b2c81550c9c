package decide

import (
	"reflect"
	"testing"
)

func TestOnlyPodsWithoutAnyStoreAllowRecovery(t *testing.T) {
	lacksStore := map[Request]bool{Empty: true, HasData: true, HasFiles: false, Joining: false, "": false}
	for request, want := range lacksStore {
		pods := Pods{All: []Pod{{Request: HasData}, {Request: request}}}
		if got := pods.LackStores(); got != want {
			t.Errorf("with the request %q: got %t, want %t", request, got, want)
		}
	}
	if (Pods{}).LackStores() {
		t.Error("a release without pods is known to lack stores")
	}
}

func TestRecoveryAsksOnlyPodWithNewestSnapshot(t *testing.T) {
	pods := Pods{All: []Pod{
		{UID: "a", Snapshot: "cairn-20260301T140000Z-f"},
		{UID: "b", Snapshot: "cairn-20260301T150000Z-0"},
		{UID: "c"},
	}}
	r := NewRecovery(pods, "key")
	if !r.Asks("b") || r.Asks("a") || r.Asks("c") || r.Snapshot != pods.All[1].Snapshot {
		t.Errorf("got %+v, want a request for b", r)
	}
	if Retry(State{Recovery: r}, pods).Recovery.Asks("b") {
		t.Error("the request has outlasted the start of the next Helm command")
	}
	r.Failure = "wrong key"
	if r.Asks("b") || (Recovery{}).Asks("") {
		t.Error("a failed or a missing request asks a pod")
	}
}

func TestRecoveredStateKeepsDatabaseAndForgetsNodes(t *testing.T) {
	want := State{Cluster: "c2", Replicas: 3, Provisioned: true, CloneOf: "s3://b", Rediscovery: Waiting}
	lost := want
	lost.Cluster = "c1"
	lost.Rediscovery = ""
	lost.Recovery = Recovery{PodUID: "a"}
	lost.Removed = []uint64{1} // the ID of the new cluster's first node
	lost.Restart = &Restart{Node: 2}
	lost.Declaration = Outcome{About: "digest", Phase: Done}
	lost.Applied = "digest"
	if got := lost.Recovered("c2"); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestRediscoveryWaitsForEveryPod(t *testing.T) {
	wantReason(t, "two of three", WhyNotRediscover(readyPods(3, "r"), members(2)), "db-2 has not joined")
	wantReason(t, "all", WhyNotRediscover(readyPods(3, "r"), members(3)), "")
}

func TestSnapshotKeyNeedsKnownCluster(t *testing.T) {
	r := Restore{SnapshotKey: "key"}
	wantReason(t, "lost state", State{}.WhyNotUpgrade("", r, true), "knows of no cluster")
	wantReason(t, "lost stores", State{Cluster: "c1", Version: "0.5"}.WhyNotUpgrade("", r, true), "")
}

func TestNoPodLeavesBeforeRediscovery(t *testing.T) {
	pods := readyPods(4, "r")
	wantReason(t, "before", WhyNotScaleIn(State{Replicas: 3, Rediscovery: Waiting}, pods), "may have the newest")
	wantReason(t, "after", WhyNotScaleIn(State{Replicas: 3, Rediscovery: Done}, pods), "")
	wantReason(t, "all stay", WhyNotScaleIn(State{Replicas: 4, Rediscovery: Waiting}, pods), "")
}
