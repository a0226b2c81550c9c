package shard

import (
	"fmt"
	"testing"
)

func TestMiddleHalvesSpan(t *testing.T) {
	const zeros = "\x00\x00\x00\x00\x00\x00\x00"
	for span, want := range map[Span]string{
		{}:                               "8000000000000000",
		{"\x80" + zeros, ""}:             "c000000000000000",
		{"a", "c"}:                       "6200000000000000",
		{zeros + "\x01", zeros + "\x03"}: "0000000000000002",
		{zeros + "\x01", zeros + "\x02"}: "",
		{"", "\x00"}:                     "",
		{"customer/1", "customer/9"}:     "",
	} {
		if got := fmt.Sprintf("%x", span.middle()); got != want {
			t.Errorf("%q: got %q, want %q", span, got, want)
		}
	}
}
