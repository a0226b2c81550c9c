package main

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
)

// The copies look the same whether or not the former primary has run again behind a broken link.
func TestPromotionDoesNotClaimThatNothingIsLost(t *testing.T) {
	for isJSON, want := range map[bool]string{false: "cannot tell whether", true: `"lossless": false`} {
		var out strings.Builder
		var p printer
		p.Writer, p.JSON = &out, isJSON
		err := p.promotion("pg/0", &clusterpb.CopyStatus{UpstreamShutDown: true}, false /* dryRun */)
		if err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("got %q and the error %v, want %q", out.String(), err, want)
		}
	}
}
