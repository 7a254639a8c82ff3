// Package producer is a plugin for llm-d's endpoint picker that gets prefix
// matches from kvindex.
//
// For each request, the [Producer] sends the token ids to a kvindex node, and
// attaches a [prefix.PrefixCacheMatchInfo] to every endpoint. llm-d's scorers,
// filters and P/D decider read that attribute:
//
//	plugins:
//	  - type: token-producer
//	    parameters: {modelName: llama, vllm: {endpointDiscovery: {}}}
//	  - type: kvindex-producer
//	    parameters: {nodes: ["kvindex-nodes:9590"]}
//	  - type: prefix-cache-scorer
//	    parameters: {prefixMatchInfoProducerName: kvindex-producer}
//
// The estimate is the match of llm-d's approximate producer, which remembers
// where this picker has sent prompts. The plugin passes it on wherever kvindex
// has no answer, or one that may be too short. It returns no error for a failed
// query, because llm-d would then skip all later producers, also that of the load.
//
// A match is only as good as its token ids. So the plugin also replaces llm-d's
// parser of OpenAI's APIs (parser.go), and supervises the token-producer (tokens.go).
package producer

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/datalayer"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/prefixmetrics"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/tokenizer"
	"sigs.k8s.io/controller-runtime/pkg/log"

	"kvindex.io/llm-d/internal/kvindexv1"
	"kvindex.io/llm-d/internal/nodes"
)

// Type names the plugin in an EndpointPickerConfig.
const Type = "kvindex-producer"

// estimateKey names the attribute of llm-d's approximate producer. llm-d creates
// that producer if the configuration lacks it.
var estimateKey = prefix.PrefixCacheMatchInfoDataKey

// Producer attaches kvindex's matches to llm-d's endpoints. As a filter of a
// scheduling profile, it also removes the endpoints that are drained in kvindex.
type Producer struct {
	name     string
	key      plugin.DataKey
	config   config
	handle   plugin.Handle
	index    index
	results  *results
	requests *plugin.PluginState
	prober   *prober
	// estimator is llm-d's default token-producer, which makes up token ids from a request's bytes.
	estimator requestcontrol.DataProducer
	// drained has the addresses that the latest answer marked as drained.
	drained atomic.Pointer[map[string]bool]
}

// index is the part of [nodes.Pool] that the producer uses.
type index interface {
	Match(context.Context, *kvindexv1.MatchRequest) (*kvindexv1.MatchResponse, error)
}

var (
	_ requestcontrol.Screener             = (*Producer)(nil)
	_ requestcontrol.DataProducer         = (*Producer)(nil)
	_ requestcontrol.TimeoutAwareProducer = (*Producer)(nil)
	_ requestcontrol.PreRequest           = (*Producer)(nil)
	_ scheduling.Filter                   = (*Producer)(nil)
	_ datalayer.Registrant                = (*Producer)(nil)
)

// New is the plugin's [plugin.FactoryFunc]. It fails if a parameter is wrong,
// but not if kvindex is down.
func New(name string, parameters *json.Decoder, handle plugin.Handle) (plugin.Plugin, error) {
	config, err := parseConfig(parameters)
	if err != nil {
		return nil, err
	}
	estimator, err := tokenizer.PluginFactory(name, nil, handle)
	if err != nil {
		return nil, err
	}
	ctx := handle.Context()
	logger := log.FromContext(ctx).WithName(name)
	pool, err := nodes.Connect(ctx, config.Config, logger)
	if err != nil {
		return nil, err
	}
	results := newResults(name, logger)
	if recorder := handle.Metrics(); recorder != nil {
		if err := recorder.Register(results.counter); err != nil {
			return nil, err
		}
	}
	prefixmetrics.Register()
	installParser(handle)

	p := &Producer{
		name:      name,
		key:       prefix.PrefixCacheMatchInfoDataKey.WithNonEmptyProducerName(name),
		config:    config,
		handle:    handle,
		index:     pool,
		results:   results,
		requests:  plugin.NewPluginState(ctx),
		prober:    newProber(),
		estimator: estimator.(requestcontrol.DataProducer),
	}
	p.drained.Store(&map[string]bool{})
	if config.LogRequests {
		return loggingProducer{p}, nil
	}
	return p, nil
}

// TypedName implements [plugin.Plugin].
func (p *Producer) TypedName() plugin.TypedName {
	return plugin.TypedName{Type: Type, Name: p.name}
}

// Produces implements [plugin.ProducerPlugin].
func (p *Producer) Produces() map[plugin.DataKey]any {
	return map[plugin.DataKey]any{p.key: prefix.PrefixCacheMatchInfo{}, tokenProblemKey: problem{}, requestRecordKey: &requestRecord{}}
}

// Consumes implements [plugin.ConsumerPlugin].
func (p *Producer) Consumes() plugin.DataDependencies {
	return plugin.DataDependencies{Required: map[plugin.DataKey]any{
		tokenizer.TokenizedPromptDataKey: scheduling.TokenizedRequest{},
		estimateKey:                      prefix.PrefixCacheMatchInfo{},
	}}
}

// RegisterDependencies fails if no plugin reads the matches. It registers
// nothing; it is the only hook that llm-d calls once all plugins exist.
func (p *Producer) RegisterDependencies(datalayer.Registrar) error {
	for _, other := range p.handle.GetAllPlugins() {
		consumer, ok := other.(plugin.ConsumerPlugin)
		if !ok {
			continue
		}
		dependencies := consumer.Consumes()
		_, required := dependencies.Required[p.key]
		_, optional := dependencies.Optional[p.key]
		if required || optional {
			return nil
		}
	}
	return fmt.Errorf("no plugin reads the matches; add prefixMatchInfoProducerName: %s to the parameters of prefix-cache-scorer, and of each other plugin that uses prefix matches", p.name)
}

// ProduceTimeout exceeds the query's own timeout, so that Produce has time to
// attach the estimates after a query has timed out.
func (p *Producer) ProduceTimeout() time.Duration {
	return p.config.longestTimeout() + time.Second
}

// Produce attaches a match to each endpoint. It never fails: after an error,
// llm-d would skip all later producers, also the one that reports the load.
func (p *Producer) Produce(ctx context.Context, request *scheduling.InferenceRequest, endpoints []scheduling.Endpoint) error {
	if request.Body == nil || request.Body.TokenizedRequest.TokenCount() == 0 {
		return nil
	}
	tokens := request.Body.TokenizedRequest
	began := time.Now()
	matches, err := p.query(ctx, request)
	if ctx.Err() != nil {
		// The client has left, which says nothing about kvindex.
		return nil
	}
	if err == nil {
		p.rememberDrains(matches)
		err = checkEndpoints(endpoints, matches)
	}
	p.results.record(err)

	var record *requestRecord
	if p.config.LogRequests {
		record = &requestRecord{began: began, result: classify(err), promptTokens: tokens.TokenCount(), matches: map[string]loggedMatch{}}
		request.PutAttribute(requestRecordKey, record)
	}
	drained := *p.drained.Load()
	longest := 0
	for _, endpoint := range endpoints {
		estimate := attribute(endpoint, estimateKey)
		found := matches[address(endpoint)]
		info := found.info(tokens, estimate)
		isEstimate := info == estimate
		if drained[address(endpoint)] {
			info = prefix.NewPrefixCacheMatchInfo(0, info.TotalBlocks(), info.BlockSizeTokens())
		}
		endpoint.Put(p.key, info)
		longest = max(longest, predictedTokens(info, tokens))
		if record != nil {
			record.add(address(endpoint), loggedMatch{predictedTokens(info, tokens), found.trustName(isEstimate)})
		}
	}
	p.requests.Write(request.RequestID, longestMatchKey, longestMatch(longest))
	return nil
}

// Filter removes the endpoints that are drained, unless all are. Without it, a
// drained endpoint has no match, but may still win requests by its low load.
//
// In a profile, it must follow the filters by role or label, and precede the
// others, so that "all" means all endpoints that could serve the request.
func (p *Producer) Filter(_ context.Context, _ *scheduling.InferenceRequest, endpoints []scheduling.Endpoint) []scheduling.Endpoint {
	drained := *p.drained.Load()
	kept := slices.DeleteFunc(slices.Clone(endpoints), func(endpoint scheduling.Endpoint) bool {
		return drained[address(endpoint)]
	})
	if len(kept) == 0 {
		return endpoints
	}
	return kept
}

// rememberDrains keeps the drains of an answer, so that they last while kvindex is down.
func (p *Producer) rememberDrains(matches map[string]match) {
	drained := map[string]bool{}
	for addr, found := range matches {
		if found.drained {
			drained[addr] = true
		}
	}
	p.drained.Store(&drained)
}

// checkEndpoints returns a [problem] if kvindex does not know one of the endpoints.
func checkEndpoints(endpoints []scheduling.Endpoint, matches map[string]match) error {
	for _, endpoint := range endpoints {
		if _, ok := matches[address(endpoint)]; !ok {
			return problem{unknownEndpoint, "no worker of the model has the address " + address(endpoint)}
		}
	}
	return nil
}

// address returns the host:port of an endpoint. llm-d has an endpoint for each
// port of a pod, and so for each data-parallel rank with a port of its own.
func address(endpoint scheduling.Endpoint) string {
	metadata := endpoint.GetMetadata()
	return net.JoinHostPort(metadata.Address, metadata.Port)
}

// attribute returns the match that a producer has attached to an endpoint, or nil.
func attribute(endpoint scheduling.Endpoint, key plugin.DataKey) *prefix.PrefixCacheMatchInfo {
	value, _ := endpoint.Get(key)
	info, _ := value.(*prefix.PrefixCacheMatchInfo)
	return info
}
