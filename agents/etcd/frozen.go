package etcd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/agents/etcd/internal/wal"
)

// This file lets a member join although another one is frozen.
//
// Before etcd 3.4 creates the log of a new member, it asks all members for their versions, without a timeout. So a
// suspended process, whose port still accepts connections, blocks the start. An etcd that has a log does not ask. The
// agent therefore creates the empty log, and etcd continues as if it had crashed just after that step.

// createLogIfPeerIsFrozen creates the log of a member that the cluster has added, if another member is frozen.
func (s *server) createLogIfPeerIsFrozen(ctx context.Context, m membership, members []etcdMember) (bool, error) {
	own := m.find(members, m.Member)
	var frozen atomic.Pointer[string]
	var cluster atomic.Uint64
	var wg sync.WaitGroup
	for _, e := range members {
		if e.ID == own.ID || len(e.PeerURLs) == 0 {
			continue
		}
		wg.Go(func() {
			if id, isFrozen := askPeer(ctx, m, e.PeerURLs[0], own.ID); isFrozen {
				frozen.Store(&e.PeerURLs[0])
			} else if id != 0 {
				cluster.Store(id)
			}
		})
	}
	wg.Wait()
	if frozen.Load() == nil || cluster.Load() == 0 {
		return false, nil
	}
	s.log.Info("creating the log, because a peer does not answer", "peer", *frozen.Load())
	if err := wal.Create(s.path(memberDir), cluster.Load(), own.ID); err != nil {
		return false, fmt.Errorf("cannot create the log: %w", err)
	}
	return true, nil
}

// askPeer returns etcd's ID of the cluster at a peer URL, if that lists the local member with the given ID. Otherwise
// it returns 0. A peer is frozen if it accepts the connection, but does not answer.
func askPeer(ctx context.Context, m membership, peerURL string, id uint64) (cluster uint64, isFrozen bool) {
	var isConnected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { isConnected.Store(true) }}
	err := get(httptrace.WithClientTrace(ctx, trace), peerURL+"/members", func(resp *http.Response) error {
		var members []etcdMember
		err := json.NewDecoder(resp.Body).Decode(&members)
		if listed := m.find(members, m.Member); err == nil && listed != nil && listed.ID == id {
			cluster, _ = strconv.ParseUint(resp.Header.Get("X-Etcd-Cluster-ID"), 16, 64) // 0 if it is missing
		}
		return err
	})
	return cluster, isConnected.Load() && errors.Is(err, context.DeadlineExceeded)
}
