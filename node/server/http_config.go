package server

import (
	"context"
	"encoding/json"
	"net/http"
	"strconv"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
)

// serveConfig serves GET /config/NAME?group=GROUP&not=VERSION: the settings of this node as JSON. If the parameter
// "not" is given, the request waits until the node has a version other than VERSION.
func (c *HTTPConfig) serveConfig(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	stream, err := clusterpb.NewClusterClient(c.Conn).WatchConfig(ctx, &clusterpb.WatchConfigRequest{
		Name:  r.PathValue("name"),
		Group: r.FormValue("group"),
	})
	for err == nil {
		var resp *clusterpb.WatchConfigResponse
		if resp, err = stream.Recv(); err == nil && resp.Version == 0 && !r.Form.Has("not") {
			err = status.Error(codes.NotFound,
				"no version of this document has been rolled out: wait for one with ?not=0")
		} else if err == nil && strconv.FormatUint(resp.Version, 10) != strings.TrimPrefix(r.FormValue("not"), "v") {
			w.Header().Set("Content-Type", "application/json")
			writeJSON(w, map[string]any{
				"version":  resp.Version,
				"settings": json.RawMessage(resp.Settings),
				"features": append([]string{}, resp.Features...),
			})
			return
		}
	}
	http.Error(w, status.Convert(err).Message(), runtime.HTTPStatusFromCode(status.Code(err)))
}
