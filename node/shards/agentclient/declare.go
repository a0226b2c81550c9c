package agentclient

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// SetCredentials implements shard.Securable.
func (a *Client) SetCredentials(ctx context.Context, c shard.Credentials) error {
	_, err := a.client.SetCredentials(ctx, agentwire.EncodeCredentials(c))
	return withoutCode(err)
}

// Review implements shard.Declarer.
func (a *Client) Review(ctx context.Context, p shard.Proposal) (shard.Review, error) {
	resp, err := a.client.Review(ctx, agentwire.EncodeProposal(p))
	return agentwire.DecodeReview(resp.GetReview()), withoutCode(err)
}

// Declare implements shard.Declarer.
func (a *Client) Declare(ctx context.Context, id shard.ID, o shard.Objects) (shard.Declared, error) {
	resp, err := a.client.Declare(ctx, &agentpb.DeclareRequest{Shard: uint32(id), Objects: agentwire.EncodeObjects(o)})
	return agentwire.DecodeDeclared(resp.GetResult()), withoutCode(err)
}

// withoutCode keeps the gRPC status of an agent's error from passing for one of the node.
func withoutCode(err error) error {
	if err == nil {
		return nil
	}
	return errors.New(reasonOf(err))
}
