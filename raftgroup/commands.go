package raftgroup

import (
	"bytes"
	"encoding/binary"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/cairndb/cairn/internal/base"
)

// The data of an entry contains one command or a batch of commands. With a batch, Raft, the log and the network pay
// their cost per entry only once. The two encodings are:
//
//	single   node (8 bytes), sequence number (8 bytes), command
//	batch    batchMark, then per command: node (varint), sequence number (varint), length (varint), command

// batchMark starts a batch. It cannot be mistaken for the start of a single command, because no node has this ID.
var batchMark = bytes.Repeat([]byte{0xFF}, 8)

// Command is a command in an entry.
type Command struct {
	ID   ProposalID
	Data []byte
}

// proposalHeader is the size of the encoded ProposalID that precedes a command.
const proposalHeader = 16

// EncodeProposal prepends the proposal ID to a command. The result is the data of an entry, or the context of a conf
// change.
func EncodeProposal(id ProposalID, command []byte) []byte {
	b := make([]byte, proposalHeader, proposalHeader+len(command))
	binary.BigEndian.PutUint64(b, uint64(id.Node))
	binary.BigEndian.PutUint64(b[8:], id.Seq)
	return append(b, command...)
}

// decodeProposal decodes the result of EncodeProposal. ok is false if the data contains no proposal.
func decodeProposal(data []byte) (id ProposalID, command []byte, ok bool) {
	if len(data) < proposalHeader {
		return ProposalID{}, nil, false
	}
	id.Node = base.NodeID(binary.BigEndian.Uint64(data))
	id.Seq = binary.BigEndian.Uint64(data[8:])
	return id, data[proposalHeader:], true
}

// encodeCommands encodes the longest prefix of ps that fits into limit bytes, but at least one proposal. n is the
// number of encoded proposals.
func encodeCommands(ps []Proposal, limit int) (data []byte, n int) {
	const overhead = 3 * binary.MaxVarintLen64
	size := len(batchMark)
	for ; n < len(ps) && size+overhead+len(ps[n].Data) <= limit; n++ {
		size += overhead + len(ps[n].Data)
	}
	if n <= 1 {
		return EncodeProposal(ps[0].ID, ps[0].Data), 1
	}
	data = append(make([]byte, 0, size), batchMark...)
	for i := range ps[:n] {
		data = binary.AppendUvarint(binary.AppendUvarint(data, uint64(ps[i].ID.Node)), ps[i].ID.Seq)
		data = protowire.AppendBytes(data, ps[i].Data)
	}
	return data, n
}

// DecodeCommands appends the commands in the data of an entry, or in the context of a conf change, to dst. They alias
// data. If data is empty or invalid, it appends nothing. It does not verify the checksum; VerifyEntry does.
func DecodeCommands(dst []Command, data []byte) []Command {
	if HasChecksum(data) {
		data = data[checksumBytes:]
	}
	rest, several := bytes.CutPrefix(data, batchMark)
	if !several {
		if id, command, ok := decodeProposal(data); ok {
			return append(dst, Command{id, command})
		}
		return dst
	}
	all := dst
	for len(rest) > 0 {
		node, a := protowire.ConsumeVarint(rest)
		seq, b := protowire.ConsumeVarint(rest[max(a, 0):])
		command, c := protowire.ConsumeBytes(rest[max(a, 0)+max(b, 0):])
		if min(a, b, c) < 0 {
			return dst
		}
		all, rest = append(all, Command{ProposalID{base.NodeID(node), seq}, command}), rest[a+b+c:]
	}
	return all
}
