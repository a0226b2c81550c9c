package main

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestNamesOfFilesAndHostsAreNotTakenForNodeIDs(t *testing.T) {
	nodes := directoryOf([]*metapb.NodeRecord{{NodeId: 1, Name: "db7"}})
	for _, name := range []string{"/data/n1", "n1.yaml:8", "n1/node.yaml", "cairn-n1.example.org:7400"} {
		if got, want := nodes.withNames(name+" failed on n1."), name+" failed on db7."; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
