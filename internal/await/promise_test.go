package await

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
)

// faultyCopy is a cluster in which a copy of the group db reports a fault from the start until warnsFor. The promise is
// broken from brokenFrom until brokenUntil, and the cluster does not answer until silentFor.
type faultyCopy struct {
	clusterpb.ClusterClient
	start                             time.Time
	warnsFor, brokenFrom, brokenUntil time.Duration
	silentFor                         time.Duration
}

func (c faultyCopy) Status(
	context.Context, *clusterpb.StatusRequest, ...grpc.CallOption,
) (*clusterpb.StatusResponse, error) {
	now := time.Since(c.start)
	if now < c.silentFor {
		return nil, status.Error(codes.Unavailable, "no answer")
	}
	d := &clusterpb.Diagnosis{Promises: []*clusterpb.Promise{
		{Keyspace: "db", Kept: now < c.brokenFrom || now >= c.brokenUntil},
		{Keyspace: "other", Kept: true},
	}}
	if now < c.warnsFor {
		d.Problems = []*clusterpb.Problem{{
			Kind:     clusterpb.ProblemKind_PROBLEM_KIND_COPY_WARNING,
			Subjects: &clusterpb.ProblemSubjects{Keyspace: "db"},
		}}
	}
	return &clusterpb.StatusResponse{Diagnosis: d}, nil
}

func TestKeptDoesNotRelyOnExcusedFault(t *testing.T) {
	for name, c := range map[string]struct {
		cluster faultyCopy
		group   string
		want    time.Duration
	}{
		"no fault":             {want: 0},
		"short fault":          {cluster: faultyCopy{warnsFor: 2 * time.Second}, want: 2 * time.Second},
		"harmless warning":     {cluster: faultyCopy{warnsFor: time.Hour}, want: excusePeriod},
		"fault of other group": {cluster: faultyCopy{warnsFor: time.Hour}, group: "other", want: 0},
		"warning after a silence": {
			cluster: faultyCopy{warnsFor: time.Hour, silentFor: 4 * time.Second},
			want:    4*time.Second + excusePeriod - promiseInterval,
		},
		"lost copy": {
			cluster: faultyCopy{warnsFor: time.Minute, brokenFrom: 8 * time.Second, brokenUntil: time.Minute},
			want:    time.Minute,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			c.cluster.start = time.Now()
			w := NewShards(c.cluster, func(text string) string { return text }, func(string) {})
			err := w.Kept(t.Context(), c.group, 0 /* limit */)
			if got := time.Since(c.cluster.start); err != nil || got < c.want || got > c.want+promiseInterval {
				t.Errorf("%s: the wait ended after %s with the error %v, want %s", name, got, err, c.want)
			}
		})
	}
}
