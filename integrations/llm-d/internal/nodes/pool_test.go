package nodes

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-logr/logr"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpchealth "google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvindex.io/llm-d/internal/kvindexv1"
)

// fakeNode answers health checks and queries on loopback. The end-to-end tests use real nodes.
type fakeNode struct {
	address string
	server  *grpc.Server
	health  *grpchealth.Server
	queries atomic.Int32
	// code is the status of each query. With DeadlineExceeded, the node does not answer.
	code          atomic.Uint32
	authorization atomic.Value
}

func startNode(t *testing.T, options ...grpc.ServerOption) *fakeNode {
	return startNodeAt(t, "127.0.0.1:0", options...)
}

func startNodeAt(t *testing.T, address string, options ...grpc.ServerOption) *fakeNode {
	listener, err := net.Listen("tcp", address)
	require.NoError(t, err)
	n := &fakeNode{address: listener.Addr().String(), health: grpchealth.NewServer()}
	n.health.SetServingStatus(freshService, grpc_health_v1.HealthCheckResponse_SERVING)
	n.server = grpc.NewServer(append(options, grpc.UnknownServiceHandler(n.answer))...)
	grpc_health_v1.RegisterHealthServer(n.server, n.health)
	go n.server.Serve(listener)
	t.Cleanup(n.server.Stop)
	return n
}

func (n *fakeNode) answer(_ any, stream grpc.ServerStream) error {
	n.queries.Add(1)
	n.authorization.Store(metadata.ValueFromIncomingContext(stream.Context(), "authorization"))
	switch code := codes.Code(n.code.Load()); code {
	case codes.OK:
		return stream.SendMsg(&kvindexv1.MatchResponse{})
	case codes.DeadlineExceeded:
		<-stream.Context().Done()
		fallthrough
	default:
		return status.Error(code, "planted")
	}
}

func (n *fakeNode) cutOff() {
	n.health.SetServingStatus(freshService, grpc_health_v1.HealthCheckResponse_NOT_SERVING)
}

// connect returns a pool that probes each node once. The test starts any further probes.
func connect(t *testing.T, config Config, nodes ...*fakeNode) *Pool {
	for _, node := range nodes {
		config.Nodes = append(config.Nodes, node.address)
	}
	pool, err := newPool(config, logr.Discard())
	require.NoError(t, err)
	pool.probeInterval = time.Hour
	pool.lookUp(t.Context())
	waitForFirstProbes(t, pool)
	return pool
}

func waitForFirstProbes(t *testing.T, pool *Pool) {
	isUnproven := func(n *node) bool { return n.health() == unproven }
	eventually(t, "all nodes are probed", func() bool {
		return !slices.ContainsFunc(*pool.nodes.Load(), isUnproven)
	})
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	require.Eventually(t, condition, time.Minute, 10*time.Millisecond, "waiting until "+what)
}

func probeAll(t *testing.T, pool *Pool) {
	for _, node := range *pool.nodes.Load() {
		node.probe(t.Context())
	}
}

// send sends queries one after another, and counts them by their status.
func send(t *testing.T, pool *Pool, queries int) map[codes.Code]int {
	statuses := map[codes.Code]int{}
	for range queries {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		_, err := pool.Match(ctx, &kvindexv1.MatchRequest{})
		cancel()
		statuses[status.Code(err)]++
	}
	return statuses
}

func TestQueriesAreSpreadOverTheFreshNodes(t *testing.T) {
	first, second, cutOff := startNode(t), startNode(t), startNode(t)
	cutOff.cutOff()
	pool := connect(t, Config{}, first, second, cutOff)

	assert.Equal(t, map[codes.Code]int{codes.OK: 100}, send(t, pool, 100))
	assert.Positive(t, first.queries.Load())
	assert.Positive(t, second.queries.Load())
	assert.Zero(t, cutOff.queries.Load())
}

func TestAClusterWithoutAQuorumStillAnswers(t *testing.T) {
	node := startNode(t)
	node.cutOff()
	assert.Equal(t, map[codes.Code]int{codes.OK: 1}, send(t, connect(t, Config{}, node), 1))
}

func TestAFailingNodeIsLeftUntilItsNextProbe(t *testing.T) {
	tests := map[string]struct {
		code codes.Code
		want map[codes.Code]int
	}{
		"hung":       {codes.DeadlineExceeded, map[codes.Code]int{codes.OK: 99, codes.DeadlineExceeded: 1}},
		"overloaded": {codes.ResourceExhausted, map[codes.Code]int{codes.OK: 99, codes.ResourceExhausted: 1}},
		"stopping":   {codes.Unavailable, map[codes.Code]int{codes.OK: 100}},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			failing := startNode(t)
			pool := connect(t, Config{}, failing, startNode(t))

			failing.code.Store(uint32(test.code))
			assert.Equal(t, test.want, send(t, pool, 100))
			assert.EqualValues(t, 1, failing.queries.Load())

			failing.code.Store(uint32(codes.OK))
			probeAll(t, pool)
			send(t, pool, 100)
			assert.Greater(t, failing.queries.Load(), int32(1))
		})
	}
}

func TestARefusedQueryIsNotRepeatedAndLeavesTheNodesFresh(t *testing.T) {
	first, second := startNode(t), startNode(t)
	pool := connect(t, Config{}, first, second)
	first.code.Store(uint32(codes.InvalidArgument))
	second.code.Store(uint32(codes.InvalidArgument))

	send(t, pool, 10)
	assert.EqualValues(t, 10, first.queries.Load()+second.queries.Load())
	for _, node := range *pool.nodes.Load() {
		assert.Equal(t, fresh, node.health())
	}
}

func TestAFailingClusterGetsOneRetryBetweenTwoProbes(t *testing.T) {
	first, second := startNode(t), startNode(t)
	pool := connect(t, Config{}, first, second)
	first.code.Store(uint32(codes.Unavailable))
	second.code.Store(uint32(codes.Unavailable))

	send(t, pool, 10)
	assert.EqualValues(t, 11, first.queries.Load()+second.queries.Load())
}

func TestAHungNodeCostsNoWaitOnceAProbeHasFailed(t *testing.T) {
	// The kernel accepts connections that the process never reads.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	pool := connect(t, Config{Nodes: []string{listener.Addr().String()}})

	_, err = pool.Match(t.Context(), &kvindexv1.MatchRequest{})
	assert.ErrorContains(t, err, "no node answers")
}

func TestThePoolFollowsTheAddressesOfAName(t *testing.T) {
	old := startNode(t)
	port := strconv.Itoa(int(netip.MustParseAddrPort(old.address).Port()))
	replacement := startNodeAt(t, "127.0.0.2:"+port)
	pool, err := newPool(Config{Nodes: []string{"kvindex-nodes:" + port}}, logr.Discard())
	require.NoError(t, err)

	steps := []struct {
		name     string
		ips      []string
		err      error
		want     codes.Code
		receiver *fakeNode
	}{
		{"the name does not exist yet", nil, errors.New("no such host"), codes.Unavailable, nil},
		{"a pod is ready", []string{"127.0.0.1"}, nil, codes.OK, old},
		{"DNS is down", nil, errors.New("timeout"), codes.OK, old},
		{"the pod is replaced", []string{"127.0.0.2"}, nil, codes.OK, replacement},
	}
	for _, step := range steps {
		pool.lookUpHost = func(context.Context, string) ([]string, error) { return step.ips, step.err }
		pool.lookUp(t.Context())
		waitForFirstProbes(t, pool)
		assert.Equal(t, map[codes.Code]int{step.want: 20}, send(t, pool, 20), step.name)
		if step.receiver != nil {
			assert.EqualValues(t, 20, step.receiver.queries.Swap(0), step.name)
		}
	}
}
