package agentwire

import (
	"encoding/json"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeCredentials encodes the argument of shard.Securable.SetCredentials.
func EncodeCredentials(c shard.Credentials) *agentpb.SetCredentialsRequest {
	return &agentpb.SetCredentialsRequest{Chain: c.Chain, Key: c.Key, Roots: c.Roots, Secrets: c.Secrets}
}

// DecodeCredentials reverses EncodeCredentials.
func DecodeCredentials(m *agentpb.SetCredentialsRequest) shard.Credentials {
	return shard.Credentials{Chain: m.GetChain(), Key: m.GetKey(), Roots: m.GetRoots(), Secrets: m.GetSecrets()}
}

// EncodeProposal encodes the argument of shard.Declarer.Review.
func EncodeProposal(p shard.Proposal) *agentpb.ReviewRequest {
	return &agentpb.ReviewRequest{
		Settings: p.Settings,
		Previous: p.Previous,
		Exists:   p.Exists,
		Objects:  EncodeObjects(p.Objects),
	}
}

// DecodeProposal reverses EncodeProposal.
func DecodeProposal(m *agentpb.ReviewRequest) shard.Proposal {
	return shard.Proposal{
		Settings: m.GetSettings(),
		Previous: m.GetPrevious(),
		Exists:   m.GetExists(),
		Objects:  DecodeObjects(m.GetObjects()),
	}
}

// EncodeObjects encodes the argument of shard.Declarer.Declare.
func EncodeObjects(o shard.Objects) *agentpb.Objects {
	return &agentpb.Objects{Spec: o.Spec, Secrets: o.Secrets, DryRun: o.DryRun, DeleteAllOf: o.DeleteAllOf}
}

// DecodeObjects reverses EncodeObjects.
func DecodeObjects(m *agentpb.Objects) shard.Objects {
	return shard.Objects{
		Spec:        m.GetSpec(),
		Secrets:     m.GetSecrets(),
		DryRun:      m.GetDryRun(),
		DeleteAllOf: m.GetDeleteAllOf(),
	}
}

// EncodeReview encodes the result of shard.Declarer.Review.
func EncodeReview(r shard.Review) *metapb.Review {
	return &metapb.Review{
		Problems: ConvertAll(r.Problems, encodeRemark),
		Costs:    ConvertAll(r.Costs, encodeRemark),
		Uniform:  ConvertAll(r.Uniform, encodeRemark),
		Steps:    ConvertAll(r.Steps, func(step json.RawMessage) []byte { return step }),
	}
}

// DecodeReview reverses EncodeReview.
func DecodeReview(m *metapb.Review) shard.Review {
	return shard.Review{
		Problems: ConvertAll(m.GetProblems(), decodeRemark),
		Costs:    ConvertAll(m.GetCosts(), decodeRemark),
		Uniform:  ConvertAll(m.GetUniform(), decodeRemark),
		Steps:    ConvertAll(m.GetSteps(), func(step []byte) json.RawMessage { return step }),
	}
}

// EncodeDeclared encodes the result of shard.Declarer.Declare.
func EncodeDeclared(d shard.Declared) *metapb.Declared {
	encode := func(c shard.ObjectChange) *metapb.ObjectChange {
		return &metapb.ObjectChange{Path: c.Path, Old: c.Old, New: c.New}
	}
	return &metapb.Declared{
		Problems: ConvertAll(d.Problems, encodeRemark),
		Changes:  ConvertAll(d.Changes, encode),
		Present:  d.Present,
	}
}

// DecodeDeclared reverses EncodeDeclared.
func DecodeDeclared(m *metapb.Declared) shard.Declared {
	decode := func(c *metapb.ObjectChange) shard.ObjectChange {
		return shard.ObjectChange{Path: c.GetPath(), Old: c.GetOld(), New: c.GetNew()}
	}
	return shard.Declared{
		Problems: ConvertAll(m.GetProblems(), decodeRemark),
		Changes:  ConvertAll(m.GetChanges(), decode),
		Present:  m.GetPresent(),
	}
}

func encodeRemark(r shard.Remark) *metapb.Remark { return &metapb.Remark{Path: r.Path, Text: r.Text} }

func decodeRemark(m *metapb.Remark) shard.Remark {
	return shard.Remark{Path: m.GetPath(), Text: m.GetText()}
}
