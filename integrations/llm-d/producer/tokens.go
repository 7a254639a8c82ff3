package producer

import (
	"context"
	"errors"
	"net/http/httptrace"
	"sync/atomic"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/tokenizer"
)

// spareAttempts is the number of attempts to tokenize beyond one for each endpoint. Concurrent
// requests share llm-d's round robin, so one request may get the same frozen engine repeatedly.
const spareAttempts = 16

// tokenProblemKey names the request attribute with the reason why no engine has tokenized the request.
var tokenProblemKey = plugin.NewDataKey("TokenProblem", Type)

var errFrozen = errors.New("the engines answer neither /render nor /health")

// Screen gets the request's token ids, and keeps all endpoints. It is the last hook
// before llm-d runs its token-producer, which skips a request that has token ids.
//
// Left to itself, the token-producer waits 30 s for a frozen engine. And if it fails,
// llm-d skips all other producers, so the request has neither an estimate nor a load.
// Screen skips frozen engines, and falls back to the made-up ids of llm-d's default.
func (p *Producer) Screen(ctx context.Context, request *scheduling.InferenceRequest, endpoints []scheduling.Endpoint) []scheduling.Endpoint {
	source, ok := p.handle.Plugin(tokenizer.PluginType).(*tokenizer.Plugin)
	if !ok || source.Backend() != tokenizer.BackendVLLM {
		return endpoints
	}
	err := p.tokenize(ctx, source, request, len(endpoints)+spareAttempts)
	if err == nil || ctx.Err() != nil {
		return endpoints
	}
	// The estimator fails only for a route without a prompt, which PreRequest counts.
	if p.estimator.Produce(ctx, request, nil) == nil {
		request.PutAttribute(tokenProblemKey, problem{noTokens, err.Error()})
	}
	return endpoints
}

// tokenize runs the token-producer until it reaches an engine that is not frozen.
func (p *Producer) tokenize(ctx context.Context, source *tokenizer.Plugin, request *scheduling.InferenceRequest, attempts int) error {
	ctx, cancel := context.WithTimeout(ctx, source.ProduceTimeout())
	defer cancel()
	for range attempts {
		if err := p.tokenizeOnce(ctx, source, request); !errors.Is(err, errFrozen) {
			return err
		}
	}
	return errFrozen
}

// tokenizeOnce runs the token-producer, and returns errFrozen if it has chosen a frozen engine.
func (p *Producer) tokenizeOnce(ctx context.Context, source *tokenizer.Plugin, request *scheduling.InferenceRequest) error {
	// The context has no cause, because llm-d would log any but context.Canceled as a failure.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var isFrozen atomic.Bool
	abandon := func() {
		isFrozen.Store(true)
		cancel()
	}

	// Only the HTTP client tells which engine llm-d has chosen. It calls GetConn
	// in this goroutine, and again if llm-d retries at another engine.
	stopWatching := func() {}
	trace := &httptrace.ClientTrace{GetConn: func(address string) {
		stopWatching()
		watchCtx, stop := context.WithCancel(ctx)
		stopWatching = stop
		p.prober.watch(watchCtx, address, abandon)
	}}
	err := source.Produce(httptrace.WithClientTrace(ctx, trace), request, nil)
	if err != nil && isFrozen.Load() {
		return errFrozen
	}
	return err
}
