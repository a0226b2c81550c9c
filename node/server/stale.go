package server

import (
	"context"

	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// AnswersStale reports whether a method answers from possibly stale data if the request has base.StaleHeader. These
// methods only describe the cluster, and an operator needs them most when it has lost its quorum.
func AnswersStale(method string) bool {
	switch method {
	case clusterpb.Cluster_ListKeyspaces_FullMethodName,
		clusterpb.Cluster_ListRanges_FullMethodName,
		clusterpb.Cluster_ExplainRange_FullMethodName,
		clusterpb.Cluster_ListOperations_FullMethodName,
		clusterpb.Cluster_GetPolicy_FullMethodName,
		clusterpb.Cluster_ListConfigs_FullMethodName,
		clusterpb.Cluster_GetConfig_FullMethodName,
		clusterpb.Cluster_GetClusterVersion_FullMethodName:
		return true
	}
	return false
}

// wantsStale reports whether a call is to be answered without a quorum, even on a fenced node.
func wantsStale(ctx context.Context, method string) bool {
	return AnswersStale(method) && len(metadata.ValueFromIncomingContext(ctx, base.StaleHeader)) > 0
}
