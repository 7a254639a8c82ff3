package producer

import (
	"context"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/datalayer"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"sigs.k8s.io/controller-runtime/pkg/log"
)

// requestRecordKey names the request attribute with the facts for its log line.
var requestRecordKey = plugin.NewDataKey("RequestRecord", Type)

// estimatedTrust stands for the trust state of a match that is llm-d's estimate.
const estimatedTrust = "estimate"

// loggingProducer is a [Producer] that logs one line for each request. It is a type of its own,
// because llm-d starts a goroutine for each streamed response if any plugin reads responses.
type loggingProducer struct {
	*Producer
}

var _ requestcontrol.ResponseBodyProcessor = loggingProducer{}

// requestRecord has what a log line says about a request. It has no text, token id or salt.
type requestRecord struct {
	began        time.Time
	result       result
	promptTokens int
	// matches has the match that llm-d's scorers got for each address.
	matches map[string]loggedMatch
	best    string
	// chosen is the engine that computes the prompt: in a P/D pair, the prefill engine.
	chosen     string
	isPair     bool
	firstChunk time.Duration
}

type loggedMatch struct {
	tokens int
	trust  string
}

func (r *requestRecord) add(address string, found loggedMatch) {
	if r.best == "" || found.tokens > r.matches[r.best].tokens {
		r.best = address
	}
	r.matches[address] = found
}

// recordOf returns nil unless requests are logged, and this one has a prompt.
func recordOf(request *scheduling.InferenceRequest) *requestRecord {
	if request == nil {
		return nil
	}
	record, _ := scheduling.ReadRequestAttribute[*requestRecord](request, requestRecordKey)
	return record
}

// ResponseBody logs the request when its response has ended.
func (p loggingProducer) ResponseBody(ctx context.Context, request *scheduling.InferenceRequest, response *requestcontrol.Response, _ *datalayer.EndpointMetadata) {
	record := recordOf(request)
	if record == nil {
		return
	}
	// llm-d also calls this once for a request that has ended without any response.
	isComplete := response.TerminationCause == requestcontrol.TerminationCauseNatural
	if response.StartOfStream && (isComplete || !response.EndOfStream) {
		record.firstChunk = time.Since(record.began)
	}
	if !response.EndOfStream {
		return
	}
	best := record.matches[record.best]
	chosen := record.matches[record.chosen]
	fields := []any{
		"model", request.TargetModel,
		"result", record.result,
		"prompt_tokens", record.promptTokens,
		"best", record.best,
		"best_tokens", best.tokens,
		"best_trust", best.trust,
		"chosen", record.chosen,
		"chosen_tokens", chosen.tokens,
		"chosen_trust", chosen.trust,
		"end", response.TerminationCause,
	}
	if record.firstChunk > 0 {
		fields = append(fields, "first_chunk_ms", record.firstChunk.Milliseconds())
	}
	// A decode engine may count all tokens that it has received as cached.
	if details := response.Usage.PromptTokenDetails; details != nil && !record.isPair {
		fields = append(fields, "cached_tokens", details.CachedTokens)
	}
	// llm-d's logger for a request adds its x-request-id.
	log.FromContext(ctx).Info("kvindex request", fields...)
}
