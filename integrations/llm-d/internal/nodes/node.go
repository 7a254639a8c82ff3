package nodes

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/go-logr/logr"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"kvindex.io/llm-d/internal/kvindexv1"
)

const (
	matchMethod = "/kvindex.v1.QueryService/Match"
	// freshService is SERVING while a node is ready and in contact with its cluster.
	freshService  = "kvindex.fresh"
	probeInterval = time.Second
	probeTimeout  = 2 * time.Second
)

// health ranks the nodes. Higher is better.
type health int32

const (
	// down: the last probe got no answer. The node gets no queries.
	down health = iota
	// unproven: the node is new, or a query has failed there since the last probe.
	// One slow query can cause that, so the node still serves as the last resort.
	unproven
	// stale: the node answers, but is not ready, or is cut off from its cluster.
	stale
	// fresh: the node is ready and in contact with its cluster.
	fresh
)

// node is the connection to one node.
type node struct {
	conn   *grpc.ClientConn
	state  atomic.Int32
	logger logr.Logger
	// close ends the probes and the connection.
	close context.CancelFunc
}

func (p *Pool) dial(ctx context.Context, target *target, ip string) (*node, error) {
	// By default, gRPC waits for up to two minutes before it reconnects.
	pauses := backoff.DefaultConfig
	pauses.MaxDelay = probeInterval
	options := slices.Concat(p.dialOptions, []grpc.DialOption{
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: probeTimeout}),
		// Replaces the connection to a machine that has vanished without closing it.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		// The node's certificate has the target's name, not the IP address.
		grpc.WithAuthority(net.JoinHostPort(target.host, target.port)),
		// NO_PROXY would not match an IP address, even if it lists the target's name.
		grpc.WithNoProxy(),
	})
	address := net.JoinHostPort(ip, target.port)
	conn, err := grpc.NewClient("passthrough:///"+address, options...)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	n := &node{conn: conn, logger: p.logger.WithValues("node", address), close: cancel}
	n.state.Store(int32(unproven))
	go func() {
		defer conn.Close()
		n.probe(ctx)
		repeat(ctx, p.probeInterval, n.probe)
	}()
	return n, nil
}

func (n *node) health() health {
	return health(n.state.Load())
}

func (n *node) probe(ctx context.Context) {
	probeCtx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	request := &grpc_health_v1.HealthCheckRequest{Service: freshService}
	response, err := grpc_health_v1.NewHealthClient(n.conn).Check(probeCtx, request)
	if ctx.Err() != nil {
		return
	}

	current := stale
	if err != nil {
		current = down
	} else if response.Status == grpc_health_v1.HealthCheckResponse_SERVING {
		current = fresh
	}
	previous := health(n.state.Swap(int32(current)))
	if current == down && previous != down {
		n.logger.Info("kvindex node is down; sending it no queries", "error", err.Error())
	} else if current != down && previous == down {
		n.logger.Info("kvindex node is up again")
	}
}

func (n *node) match(ctx context.Context, query *kvindexv1.MatchRequest) (*kvindexv1.MatchResponse, error) {
	answer := new(kvindexv1.MatchResponse)
	err := n.conn.Invoke(ctx, matchMethod, query, answer)
	if err == nil {
		return answer, nil
	}
	// Other codes mean that the query is at fault, and every node would refuse it.
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted:
		if current := n.health(); current > unproven {
			n.state.CompareAndSwap(int32(current), int32(unproven))
		}
	}
	return nil, err
}
