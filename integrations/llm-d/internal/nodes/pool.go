// Package nodes sends prefix queries to the nodes of a kvindex cluster.
//
// Every node can answer every query. A [Pool] probes each node once a second,
// and sends a query to a random node among the healthiest ones.
//
// gRPC's own round robin is not enough. It keeps a hung node until a keepalive
// fails, has no node left while the cluster lacks a quorum, and looks up a name
// again only after a connection has failed, so it misses a restarted pod.
//
// The package is internal, because kvindex offers no general Go client.
package nodes

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/go-logr/logr"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvindex.io/llm-d/internal/kvindexv1"
)

const (
	lookupInterval = 5 * time.Second
	lookupTimeout  = 2 * time.Second
)

// Config says where the nodes are, and how to authenticate to them.
type Config struct {
	// Nodes lists the nodes as host:port. A host name stands for all its addresses.
	Nodes []string `json:"nodes"`
	// TokenFile contains an access token with the right "read". It is read for each query.
	TokenFile string `json:"tokenFile"`
	// TLS enables TLS, also if it is empty.
	TLS *TLSConfig `json:"tls"`
}

// Pool is a client of all nodes of a cluster. It is safe for concurrent use.
type Pool struct {
	targets       []*target
	dialOptions   []grpc.DialOption
	logger        logr.Logger
	lookUpHost    func(ctx context.Context, host string) ([]string, error)
	probeInterval time.Duration
	nodes         atomic.Pointer[[]*node]
}

// target is an entry of [Config.Nodes].
type target struct {
	host, port string
	// nodes maps each IP address of the last successful lookup to its node.
	nodes       map[string]*node
	logThrottle rate.Sometimes
}

// Connect returns a pool that lives until ctx ends. It fails only if the
// configuration is wrong; nodes that cannot be reached yet are no error.
func Connect(ctx context.Context, config Config, logger logr.Logger) (*Pool, error) {
	pool, err := newPool(config, logger)
	if err != nil {
		return nil, err
	}
	pool.lookUp(ctx)
	go repeat(ctx, lookupInterval, pool.lookUp)
	return pool, nil
}

func newPool(config Config, logger logr.Logger) (*Pool, error) {
	if len(config.Nodes) == 0 {
		return nil, fmt.Errorf("nodes is empty; list the nodes of kvindex, such as [%q]", exampleNode)
	}
	pool := &Pool{logger: logger, lookUpHost: net.DefaultResolver.LookupHost, probeInterval: probeInterval}
	for _, address := range config.Nodes {
		target, err := parseTarget(address)
		if err != nil {
			return nil, err
		}
		pool.targets = append(pool.targets, target)
	}
	var err error
	pool.dialOptions, err = credentialOptions(config)
	return pool, err
}

const exampleNode = "kvindex-nodes:9590"

func parseTarget(address string) (*target, error) {
	host, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = net.LookupPort("tcp", port)
	}
	if err != nil || host == "" || port == "" {
		return nil, fmt.Errorf("nodes: %q is not host:port; write it like %q, and enable TLS with the parameter tls", address, exampleNode)
	}
	return &target{host: host, port: port, nodes: map[string]*node{}, logThrottle: rate.Sometimes{Interval: time.Minute}}, nil
}

// Match sends a query to one of the healthiest nodes. If that node is
// unavailable, Match tries another one that has not failed recently.
//
// Its errors are gRPC status errors. If all nodes are down, it returns
// Unavailable without waiting.
func (p *Pool) Match(ctx context.Context, query *kvindexv1.MatchRequest) (*kvindexv1.MatchResponse, error) {
	first := p.pick(unproven)
	if first == nil {
		return nil, status.Error(codes.Unavailable, "no node answers its health checks")
	}
	answer, err := first.match(ctx, query)
	if status.Code(err) != codes.Unavailable {
		return answer, err
	}
	// A failed call makes a node unproven, so a cluster that fails everywhere gets few retries.
	if second := p.pick(stale); second != nil {
		return second.match(ctx, query)
	}
	return nil, err
}

// pick returns a random node among the healthiest ones, or nil if all are below the minimum.
func (p *Pool) pick(minimum health) *node {
	var best []*node
	for _, node := range *p.nodes.Load() {
		switch health := node.health(); {
		case health > minimum:
			minimum = health
			best = append(best[:0], node)
		case health == minimum:
			best = append(best, node)
		}
	}
	if len(best) == 0 {
		return nil
	}
	return best[rand.IntN(len(best))]
}

// lookUp resolves all targets, and publishes their nodes.
func (p *Pool) lookUp(ctx context.Context) {
	var all []*node
	for _, target := range p.targets {
		if err := p.update(ctx, target); err != nil && len(target.nodes) == 0 {
			target.logThrottle.Do(func() {
				p.logger.Info("cannot find the nodes of kvindex; retrying", "host", target.host, "error", err.Error())
			})
		}
		all = slices.AppendSeq(all, maps.Values(target.nodes))
	}
	p.nodes.Store(&all)
}

// update connects to a target's new addresses, and closes the nodes that have
// left it. After a failed lookup, the target keeps its nodes.
func (p *Pool) update(ctx context.Context, target *target) error {
	lookupCtx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	ips, err := p.lookUpHost(lookupCtx, target.host)
	if err != nil {
		return err
	}
	for ip, node := range target.nodes {
		if !slices.Contains(ips, ip) {
			node.close()
			delete(target.nodes, ip)
		}
	}
	for _, ip := range ips {
		if target.nodes[ip] != nil {
			continue
		}
		node, err := p.dial(ctx, target, ip)
		if err != nil {
			return err
		}
		target.nodes[ip] = node
	}
	return nil
}

// repeat calls work after each interval, until ctx ends.
func repeat(ctx context.Context, interval time.Duration, work func(context.Context)) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(interval):
			work(ctx)
		}
	}
}
