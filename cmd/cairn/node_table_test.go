package main

import "testing"

func TestRetiredNodeShowsNoStaleLoad(t *testing.T) {
	for _, state := range []string{"left", "replaced"} {
		v := nodesView{Nodes: []nodeInfoView{{State: state, Load: &loadView{Replicas: 5, Leaders: 2}}}}
		rows := v.table(nil)
		for i, column := range rows[0] {
			if got := rows[1][i]; (column == "REPLICAS" || column == "LEADERS") && got != "-" {
				t.Errorf("%s of a node in state %s: got %q, want -", column, state, got)
			}
		}
	}
}
