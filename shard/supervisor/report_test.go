package supervisor

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard/supervisor/health"
)

func exampleReporter() reporter {
	at := func(offset uint64) []health.Field { return []health.Field{health.PositionField(offset)} }
	id := health.Field{Key: "id", Text: "a"}
	reports := []health.Report{
		{Shard: 1, Port: 7001, State: health.StateStandby, LagBytes: 2048, Paused: true, Fields: at(9)},
		{Port: 7000, State: health.StatePrimary, Epoch: 3, Fields: append(at(1<<40), id)},
		{Shard: 2, Port: 7002, State: "loading", Warnings: []string{"slow"}, Fields: at(0)},
	}
	all := func() []health.Report { return reports }
	return reporter{reports: all, prefix: "cairn_x_", group: "g", states: sharedStates}
}

func get(url string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	exampleReporter().handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, url, nil))
	return w
}

func TestHealthChecksFollowState(t *testing.T) {
	for url, want := range map[string]int{
		"/primary":                 http.StatusOK,
		"/replica":                 http.StatusServiceUnavailable,
		"/primary?shard=1":         http.StatusServiceUnavailable,
		"/replica?shard=1&lag=2kB": http.StatusOK,
		"/replica?shard=1&lag=1kB": http.StatusServiceUnavailable,
		"/health?shard=2":          http.StatusServiceUnavailable,
		"/health?shard=3":          http.StatusServiceUnavailable,
		"/health?lag=much":         http.StatusBadRequest,
	} {
		if got := get(url).Code; got != want {
			t.Errorf("%s: got %d, want %d", url, got, want)
		}
	}
}

func TestFieldsAppearInJSONMetricsAndTable(t *testing.T) {
	var table strings.Builder
	if err := exampleProgram().printStatus(&table, "g", get("/status").Body.Bytes()); err != nil {
		t.Fatal(err)
	}
	all := get("/primary").Body.String() + get("/metrics").Body.String() + table.String()
	for _, want := range []string{
		`{"shard":0,"port":7000,"state":"primary","epoch":3,"lag_bytes":0,"paused":false,` +
			`"position":1099511627776,"id":"a"}`,
		`cairn_x_position{group="g",shard="1"} 9`,
		`cairn_x_state{group="g",shard="2",state="loading"} 1`,
		`cairn_x_state{group="g",shard="2",state="primary"} 0`,
		`SHARD  PORT  STATE            EPOCH  POSITION       LAG
g/0    7000  primary          3      1099511627776  0
g/1    7001  standby, paused  0      9              2048
g/2    7002  loading          0      0              0
warning: g/2: slow
`,
	} {
		if !strings.Contains(all, want) {
			t.Errorf("got\n%s\nwant it to contain\n%s", all, want)
		}
	}
}
