package raftprobe

import (
	"context"
	"encoding/binary"
	"errors"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/shard"
)

// transport sends the messages of all members on one gRPC stream for each peer. A message of that stream is a batch of
// envelopes, each of which is a shard, a cluster and a record as in the log.
type transport struct {
	ctx      context.Context
	endpoint string
	deliver  func(envelope)
	senders  sync.WaitGroup

	mu     sync.Mutex
	queues map[string]chan []byte // by endpoint
}

type envelope struct {
	shard   shard.ID
	cluster uint64
	message *raftpb.Message
	sender  string // its endpoint; only set on arrival
}

const (
	serviceName  = "raftprobe.Peers"
	streamName   = "Send"
	senderKey    = "sender"
	addressBytes = 12 // the shard and the cluster
)

func newTransport(ctx context.Context, endpoint string, deliver func(envelope)) *transport {
	return &transport{ctx: ctx, endpoint: endpoint, deliver: deliver, queues: map[string]chan []byte{}}
}

// newServer returns a server that receives the messages of peers.
func (t *transport) newServer() *grpc.Server {
	server := grpc.NewServer(grpc.MaxRecvMsgSize(maxBatchBytes), grpc.WaitForHandlers(true),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingInterval / 2}))
	stream := grpc.StreamDesc{StreamName: streamName, Handler: t.receive, ClientStreams: true}
	server.RegisterService(&grpc.ServiceDesc{ServiceName: serviceName, Streams: []grpc.StreamDesc{stream}}, nil)
	return server
}

// send queues a message, or drops it if the queue is full.
func (t *transport) send(endpoint string, e envelope) {
	if endpoint == "" {
		return
	}
	data := binary.BigEndian.AppendUint32(nil, uint32(e.shard))
	data = binary.BigEndian.AppendUint64(data, e.cluster)
	select {
	case t.queue(endpoint) <- append(data, frame(e.message)...):
	default:
	}
}

// wait returns when all senders have ended. The context has ended, and send is no longer called.
func (t *transport) wait() { t.senders.Wait() }

func (t *transport) queue(endpoint string) chan<- []byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.queues[endpoint] == nil {
		queue := make(chan []byte, queueLength)
		t.queues[endpoint] = queue
		t.senders.Go(func() { t.sendTo(endpoint, queue) })
	}
	return t.queues[endpoint]
}

func (t *transport) sendTo(endpoint string, queue <-chan []byte) {
	retry := backoff.Config{BaseDelay: retryPause, Multiplier: 1, MaxDelay: retryPause}
	conn, err := grpc.NewClient("passthrough:///"+endpoint, grpc.WithNoProxy(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithIdleTimeout(pingInterval),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Second}),
		grpc.WithDefaultCallOptions(dial.NoReplay), // or the Recv after a failed Send may open the stream again
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout}))
	must(err) // only invalid options fail
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.ctx, senderKey, t.endpoint)
	var stream grpc.ClientStream
	for {
		batch := &wrapperspb.BytesValue{}
		select {
		case batch.Value = <-queue:
		case <-ctx.Done():
			return
		}
		sleep(ctx, batchDelay)
		for len(queue) > 0 && len(batch.Value) < appendBytes {
			batch.Value = append(batch.Value, <-queue...)
		}
		if stream == nil {
			stream, _ = conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, "/"+serviceName+"/"+streamName)
		}
		if stream != nil && stream.SendMsg(batch) != nil {
			_ = stream.RecvMsg(batch) // releases the stream
			stream = nil
		}
	}
}

func (t *transport) receive(_ any, stream grpc.ServerStream) error {
	sender := metadata.ValueFromIncomingContext(stream.Context(), senderKey)
	for batch := (&wrapperspb.BytesValue{}); len(sender) == 1; {
		if err := stream.RecvMsg(batch); err != nil {
			return err
		}
		for data := batch.Value; len(data) > addressBytes; {
			e := envelope{shard: shard.ID(binary.BigEndian.Uint32(data)), sender: sender[0]}
			e.cluster = binary.BigEndian.Uint64(data[4:])
			e.message, data = unframe(data[addressBytes:])
			if e.message != nil {
				t.deliver(e)
			}
		}
	}
	return errors.New("the stream names no sender")
}
