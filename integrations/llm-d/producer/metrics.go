package producer

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/go-logr/logr"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/observability/multimodal"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/prefixmetrics"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// result says what came of a request's query. It is a label of kvindex_plugin_requests_total.
type result string

const (
	matched         result = "matched"
	noTokens        result = "no_tokens"
	estimatedTokens result = "estimated_tokens"
	unknownModel    result = "unknown_model"
	unknownEndpoint result = "unknown_endpoint"
	unavailable     result = "unavailable"
	timedOut        result = "timeout"
	refused         result = "refused"
)

// explanations has the log message and the remedy for each result but matched.
var explanations = map[result]struct{ message, remedy string }{
	noTokens:        {"no engine has tokenized the request; using llm-d's estimate", "if the cause names the request's model, fields or type, the engines need no change; if all requests get status 404, start vLLM with --enable-scale-out"},
	estimatedTokens: {"llm-d has made up the token ids; using llm-d's estimate", "add a token-producer with the backend vllm, and give it no other name"},
	unknownModel:    {"kvindex does not know the model; using llm-d's estimate", "compare the request's model and the parameter tenant with `kvindex workers`"},
	unknownEndpoint: {"kvindex does not know an endpoint; using llm-d's estimate for it", "unless its pod has just started, compare its address with `kvindex workers`"},
	unavailable:     {"kvindex is unavailable; using llm-d's estimate", "check the parameters nodes and tls, and the nodes' network policy"},
	timedOut:        {"kvindex did not answer in time; using llm-d's estimate", "check the nodes' load, or raise the parameter timeout"},
	refused:         {"kvindex refused the query; using llm-d's estimate", "check the parameters tokenFile and tenant, or the limit that the cause names"},
}

// logInterval is the shortest time between two log lines for one result.
const logInterval = time.Minute

// problem is an error that the plugin has found itself. All other errors are gRPC's.
type problem struct {
	result result
	cause  string
}

func (p problem) Error() string {
	return p.cause
}

// results counts the requests by result, and logs their problems.
type results struct {
	counter   *prometheus.CounterVec
	logger    logr.Logger
	throttles map[result]*rate.Sometimes
	// hasLoggedSuccess is true if the last line in the log reports a success.
	hasLoggedSuccess atomic.Bool
}

func newResults(pluginName string, logger logr.Logger) *results {
	counter := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name:        "kvindex_plugin_requests_total",
		Help:        "Scheduled requests, by the result of their query to kvindex.",
		ConstLabels: prometheus.Labels{"plugin_name": pluginName},
	}, []string{"result"})
	// Each series exists from the start, so that rate() sees its first increase.
	counter.WithLabelValues(string(matched))
	throttles := map[result]*rate.Sometimes{}
	for failure := range explanations {
		counter.WithLabelValues(string(failure))
		throttles[failure] = &rate.Sometimes{Interval: logInterval}
	}
	return &results{counter: counter, logger: logger, throttles: throttles}
}

// record counts a request whose query has ended with err, which may be nil.
func (r *results) record(err error) {
	outcome := classify(err)
	r.counter.WithLabelValues(string(outcome)).Inc()
	if outcome == matched {
		if !r.hasLoggedSuccess.Swap(true) {
			r.logger.Info("Using the matches of kvindex")
		}
		return
	}
	r.throttles[outcome].Do(func() {
		explanation := explanations[outcome]
		r.logger.Info(explanation.message, "result", outcome, "cause", err.Error(), "remedy", explanation.remedy)
		r.hasLoggedSuccess.Store(false)
	})
}

func classify(err error) result {
	if own, ok := errors.AsType[problem](err); ok {
		return own.result
	}
	switch status.Code(err) {
	case codes.OK:
		return matched
	// A call is canceled if its node has left the DNS name.
	case codes.Unavailable, codes.Canceled:
		return unavailable
	case codes.DeadlineExceeded:
		return timedOut
	default:
		return refused
	}
}

const (
	// prefillProfile is llm-d's name for the scheduling profile that chooses the prefill engine.
	prefillProfile = "prefill"

	longestMatchKey plugin.StateKey = "longest-match"
)

// longestMatch is a request's longest match in tokens, before llm-d's filters have run.
type longestMatch int

func (m longestMatch) Clone() plugin.StateData {
	return m
}

// PreRequest adds a request to llm-d's metrics of predicted cache hits, as
// llm-d's own producers do. It never fails, because that would fail the request.
func (p *Producer) PreRequest(ctx context.Context, request *scheduling.InferenceRequest, decision *scheduling.SchedulingResult) error {
	defer p.requests.Delete(request.RequestID)
	longest, err := plugin.ReadPluginStateKey[longestMatch](p.requests, request.RequestID, longestMatchKey)
	if err != nil {
		// Produce does not count a request without any token ids, and llm-d may not even call it.
		if ctx.Err() == nil {
			p.results.record(problem{noTokens, "llm-d finds no prompt in this type of request"})
		}
		return nil
	}
	profile, role := prefixmetrics.PredictionTarget(decision, prefillProfile)
	if profile == nil || request.Body == nil {
		return nil
	}
	if record := recordOf(request); record != nil {
		record.chosen = address(profile.FirstEndpoint())
		record.isPair = profile != decision.ProfileResults[decision.PrimaryProfileName]
	}
	tokens := request.Body.TokenizedRequest
	selected := predictedTokens(attribute(profile.FirstEndpoint(), p.key), tokens)
	bestScored := selected
	for _, candidate := range profile.ScoredCandidates {
		bestScored = max(bestScored, predictedTokens(attribute(candidate.Endpoint, p.key), tokens))
	}
	modality, _ := multimodal.Summary(request)
	prefixmetrics.RecordPrediction(p.name, Type, role, modality, prefixmetrics.Prediction{
		Selected:      selected,
		BestPredicted: bestScored,
		BestAvailable: max(int(longest), bestScored),
		PromptTokens:  tokens.TokenCount(),
	})
	return nil
}
