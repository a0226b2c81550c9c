package loops

import (
	"context"
	"fmt"
	"io"
	"log"
	"path/filepath"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	channels "github.com/lni/dragonboat/v4/plugin/chan"
	"github.com/lni/dragonboat/v4/statemachine"
)

// retainedEntries is the number of entries between two snapshots, and of those kept after one. Cairn keeps as many.
const retainedEntries = 10_000

// dragonboatNodes is the library of dragonboat, with its default engine. Each ID is an index plus 1.
type dragonboatNodes struct{ hosts []*dragonboat.NodeHost }

func (n *dragonboatNodes) start(dir string, groups int) error {
	members := map[uint64]dragonboat.Target{1: "node1:1", 2: "node2:1", 3: "node3:1"}
	newStateMachine := func(uint64, uint64) statemachine.IStateMachine { return emptyStateMachine{} }
	for id := uint64(1); id <= nodeCount; id++ {
		host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
			NodeHostDir:    filepath.Join(dir, fmt.Sprint(id)),
			RaftAddress:    members[id],
			RTTMillisecond: 50, // the length of a tick
			Expert: config.ExpertConfig{
				TransportFactory: &channelTransport{},
				Engine:           config.GetDefaultEngineConfig(),
				LogDB:            config.GetDefaultLogDBConfig(),
			},
		})
		if err != nil {
			return err
		}
		n.hosts = append(n.hosts, host)
	}
	for group := range groups {
		for i, host := range n.hosts {
			err := host.StartReplica(members, false, newStateMachine, config.Config{
				ShardID:            uint64(group + 1),
				ReplicaID:          uint64(i + 1),
				CheckQuorum:        true,
				PreVote:            true,
				ElectionRTT:        10,
				HeartbeatRTT:       1,
				SnapshotEntries:    retainedEntries,
				CompactionOverhead: retainedEntries,
				WaitReady:          true,
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func (n *dragonboatNodes) moveLeader(group int) bool {
	groupID, wantedID := uint64(group+1), uint64(preferredLeader(group)+1)
	leaderID, _, known, _ := n.hosts[wantedID-1].GetLeaderID(groupID)
	if known && leaderID != wantedID {
		_ = n.hosts[leaderID-1].RequestLeaderTransfer(groupID, wantedID) // the caller retries
	}
	return known && leaderID == wantedID
}

func (n *dragonboatNodes) propose(ctx context.Context, group int, entry []byte) error {
	host := n.hosts[preferredLeader(group)]
	result, err := host.SyncPropose(ctx, host.GetNoOPSession(uint64(group+1)), entry)
	if err == nil && result.Value != uint64(len(entry)) {
		return fmt.Errorf("applied %d bytes, want %d", result.Value, len(entry))
	}
	return err
}

func (n *dragonboatNodes) close() error {
	for _, host := range n.hosts {
		host.Close()
	}
	return nil
}

// channelTransport adds the missing validation of addresses to dragonboat's in-process transport.
type channelTransport struct{ channels.ChanTransportFactory }

func (*channelTransport) Validate(address string) bool { return address != "" }

// emptyStateMachine only returns the size of each entry, so that the Raft loop is all that is measured.
type emptyStateMachine struct{}

func (emptyStateMachine) Update(e statemachine.Entry) (statemachine.Result, error) {
	return statemachine.Result{Value: uint64(len(e.Cmd))}, nil
}

func (emptyStateMachine) SaveSnapshot(io.Writer, statemachine.ISnapshotFileCollection, <-chan struct{}) error {
	return nil
}

func (emptyStateMachine) RecoverFromSnapshot(io.Reader, []statemachine.SnapshotFile, <-chan struct{}) error {
	return nil
}

func (emptyStateMachine) Lookup(any) (any, error) { return nil, nil }
func (emptyStateMachine) Close() error            { return nil }

// errorLogger logs dragonboat's errors, and drops its other messages.
type errorLogger struct{}

func (errorLogger) SetLevel(logger.LogLevel)          {}
func (errorLogger) Debugf(string, ...any)             {}
func (errorLogger) Infof(string, ...any)              {}
func (errorLogger) Warningf(string, ...any)           {}
func (errorLogger) Errorf(format string, args ...any) { log.Printf(format, args...) }
func (errorLogger) Panicf(format string, args ...any) { log.Panicf(format, args...) }
