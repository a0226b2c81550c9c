package main

import "testing"

func TestVerifierCountsMissingAndStaleValuesOnce(t *testing.T) {
	h := history{acknowledged: 5, unknown: []int{3}}
	for value, want := range map[string]int{
		"5":       0,
		"6":       0, // written while the read ran
		"3":       0, // a write that had failed took effect late
		"4":       1,
		"":        1,
		"damaged": 1,
	} {
		v := &verifier{lost: map[write]bool{}}
		v.check("key", h, []byte(value))
		v.check("key", h, []byte(value))
		if got := v.pending.Lost; len(got) != want {
			t.Errorf("read %q: got the losses %q, want %d", value, got, want)
		}
	}
}
