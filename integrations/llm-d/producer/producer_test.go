package producer

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/go-logr/logr/funcr"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/datalayer"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvindex.io/llm-d/internal/kvindexv1"
)

const (
	live    = kvindexv1.TrustState_TRUST_STATE_LIVE
	partial = kvindexv1.TrustState_TRUST_STATE_PARTIAL
	suspect = kvindexv1.TrustState_TRUST_STATE_SUSPECT
	pending = kvindexv1.TrustState_TRUST_STATE_PENDING

	engine     = "10.0.0.1:8000"
	secondRank = "10.0.0.1:8001"
	// Each prompt has promptTokens, of which llm-d's estimate expects estimatedBlocks of 64 at each endpoint.
	promptTokens    = 1000
	estimatedBlocks = 2
)

// fakeIndex gives the same answer to every query.
type fakeIndex struct {
	answer  *kvindexv1.MatchResponse
	err     error
	queries []*kvindexv1.MatchRequest
}

func (f *fakeIndex) Match(_ context.Context, query *kvindexv1.MatchRequest) (*kvindexv1.MatchResponse, error) {
	f.queries = append(f.queries, query)
	return f.answer, f.err
}

func answering(lengths ...*kvindexv1.MatchLength) *fakeIndex {
	return &fakeIndex{answer: &kvindexv1.MatchResponse{Lengths: lengths}}
}

func length(address string, state kvindexv1.TrustState, cached, onDevice uint64) *kvindexv1.MatchLength {
	return &kvindexv1.MatchLength{Addresses: []string{address}, State: state, MatchedTokens: cached, DeviceTokens: onDevice, BlockSize: 16, ShowsEvictions: state == live}
}

// afterOldGap marks a partial match as a node does once missed events hide no blocks in use.
func afterOldGap(length *kvindexv1.MatchLength) *kvindexv1.MatchLength {
	length.ShowsEvictions = true
	return length
}

func drained(length *kvindexv1.MatchLength) *kvindexv1.MatchLength {
	length.Drained = true
	return length
}

func create(ctx context.Context, parameters string) (plugin.Plugin, error) {
	return New("kvindex", plugin.StrictDecoder(json.RawMessage(parameters)), plugin.NewEppHandle(ctx, nil))
}

func newProducer(t *testing.T, index index) *Producer {
	created, err := create(t.Context(), `{"nodes": ["127.0.0.1:1"], "tenant": "team"}`)
	require.NoError(t, err)
	p := created.(*Producer)
	p.index = index
	return p
}

func newRequest(prompts int) *scheduling.InferenceRequest {
	tokens := new(scheduling.TokenizedRequest)
	for range prompts {
		tokens.Prompts = append(tokens.Prompts, requesthandling.PromptTokens{TokenIDs: make([]uint32, promptTokens)})
	}
	return &scheduling.InferenceRequest{TargetModel: "llama", Body: &requesthandling.InferenceRequestBody{TokenizedRequest: tokens}}
}

// produce returns an endpoint for each address, after the producer has run on them.
func produce(t *testing.T, p *Producer, request *scheduling.InferenceRequest, addresses ...string) []scheduling.Endpoint {
	var endpoints []scheduling.Endpoint
	for _, address := range addresses {
		host, port, _ := strings.Cut(address, ":")
		endpoint := scheduling.NewEndpoint(&datalayer.EndpointMetadata{Address: host, Port: port}, nil, nil)
		endpoint.Put(estimateKey, prefix.NewPrefixCacheMatchInfo(estimatedBlocks, 16, 64))
		endpoints = append(endpoints, endpoint)
	}
	require.NoError(t, p.Produce(t.Context(), request, endpoints))
	return endpoints
}

// tokens is an attribute in tokens: what scorers weigh, and what the P/D decider counts.
type tokens struct{ weighted, cached int }

var estimate = tokens{estimatedBlocks * 64, estimatedBlocks * 64}

func read(p *Producer, endpoint scheduling.Endpoint) tokens {
	info := attribute(endpoint, p.key)
	return tokens{info.MatchBlocks() * info.BlockSizeTokens(), info.CachedBlockCount() * info.BlockSizeTokens()}
}

func TestTheMatchOfAnEndpoint(t *testing.T) {
	noSuchModel := &kvindexv1.NoMatch{Reason: kvindexv1.NoMatchReason_NO_MATCH_REASON_UNKNOWN_MODEL}
	tests := map[string]struct {
		index  *fakeIndex
		want   tokens
		result result
	}{
		"live":                    {answering(length(engine, live, 640, 640)), tokens{640, 640}, matched},
		"live, and evicted":       {answering(length(engine, live, 0, 0)), tokens{0, 0}, matched},
		"live, without blocks":    {answering(&kvindexv1.MatchLength{Addresses: []string{engine}, State: live, ShowsEvictions: true}), tokens{0, 0}, matched},
		"partly offloaded":        {answering(length(engine, live, 640, 320)), tokens{320 + 256, 640}, matched},
		"suspect":                 {answering(length(engine, suspect, 640, 640)), tokens{320, 320}, matched},
		"partial, and longer":     {answering(length(engine, partial, 640, 640)), tokens{640, 640}, matched},
		"partial, and shorter":    {answering(length(engine, partial, 64, 64)), estimate, matched},
		"partial, and evicted":    {answering(afterOldGap(length(engine, partial, 64, 64))), tokens{64, 64}, matched},
		"without events":          {answering(length(engine, pending, 0, 0)), estimate, matched},
		"drained":                 {answering(drained(length(engine, live, 640, 640))), tokens{0, 0}, matched},
		"drained, without events": {answering(drained(length(engine, pending, 0, 0))), tokens{0, 0}, matched},
		"a rank with its port":    {answering(length(secondRank, live, 640, 640), length(engine, live, 32, 32)), tokens{32, 32}, matched},
		"ranks behind one port":   {answering(length(engine, live, 640, 640), length(engine, live, 32, 32)), tokens{640, 640}, matched},
		"unknown endpoint":        {answering(length(secondRank, live, 640, 640)), estimate, unknownEndpoint},
		"unknown model":           {&fakeIndex{answer: &kvindexv1.MatchResponse{NoMatch: noSuchModel}}, estimate, unknownModel},
		"no node":                 {&fakeIndex{err: status.Error(codes.Unavailable, "")}, estimate, unavailable},
		"timeout":                 {&fakeIndex{err: status.Error(codes.DeadlineExceeded, "")}, estimate, timedOut},
		"wrong token":             {&fakeIndex{err: status.Error(codes.Unauthenticated, "")}, estimate, refused},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			p := newProducer(t, test.index)
			assert.Equal(t, test.want, read(p, produce(t, p, newRequest(1), engine)[0]))
			assert.EqualValues(t, 1, testutil.ToFloat64(p.results.counter.WithLabelValues(string(test.result))))
		})
	}
}

func TestTiersAndSeveralPrompts(t *testing.T) {
	p := newProducer(t, answering(length(engine, live, 640, 320)))
	info := attribute(produce(t, p, newRequest(2), engine)[0], p.key)
	assert.Equal(t, 2*(promptTokens/16), info.TotalBlocks())
	assert.Equal(t, map[string]int{"gpu": 40, offloadedTier: 80}, info.CachedBlocksByTier())
}

func TestTheQueryHasEverythingThatIdentifiesABlock(t *testing.T) {
	index := answering()
	request := newRequest(0)
	request.Body.TokenizedRequest.CacheSalt = "salt"
	request.Body.TokenizedRequest.Prompts = []requesthandling.PromptTokens{{}, {
		TokenIDs:           []uint32{1, 0x0203},
		MultiModalFeatures: []requesthandling.MultiModalFeature{{Hash: "image", Offset: 1, Length: 1}},
	}}
	produce(t, newProducer(t, index), request)

	require.Len(t, index.queries, 1)
	assert.EqualExportedValues(t, &kvindexv1.Prompt{
		Model:      "llama",
		Tenant:     "team",
		CacheSalt:  new("salt"),
		TokenIdsLe: []byte{1, 0, 0, 0, 3, 2, 0, 0},
		Items:      []*kvindexv1.PromptItem{{Identifier: "image", Offset: 1, Length: 1}},
	}, index.queries[0].Prompt)
}

func TestADrainLastsUntilAnAnswerEndsIt(t *testing.T) {
	first := func() *kvindexv1.MatchLength { return length(engine, live, 0, 0) }
	second := func() *kvindexv1.MatchLength { return length(secondRank, live, 0, 0) }
	steps := []struct {
		name  string
		index *fakeIndex
		want  []string
	}{
		{"one is drained", answering(drained(first()), second()), []string{secondRank}},
		{"kvindex is down", &fakeIndex{err: status.Error(codes.Unavailable, "")}, []string{secondRank}},
		{"all are drained", answering(drained(first()), drained(second())), []string{engine, secondRank}},
		{"the first is back", answering(first(), drained(second())), []string{engine}},
	}
	p := newProducer(t, nil)
	for _, step := range steps {
		p.index = step.index
		request := newRequest(1)
		var kept []string
		for _, endpoint := range p.Filter(t.Context(), request, produce(t, p, request, engine, secondRank)) {
			kept = append(kept, address(endpoint))
		}
		assert.Equal(t, step.want, kept, step.name)
	}
}

func TestTheLogHasEachProblemOnceAMinuteAndItsEnd(t *testing.T) {
	var lines []string
	logger := funcr.New(func(_, line string) { lines = append(lines, line) }, funcr.Options{})
	results := newResults("kvindex", logger)
	for range 3 {
		results.record(nil)
		results.record(problem{unknownModel, "no such model"})
		results.record(status.Error(codes.Unavailable, "no node"))
	}
	want := []string{"Using the matches", "no such model", "no node", "Using the matches"}
	require.Len(t, lines, len(want))
	for i, text := range want {
		assert.Contains(t, lines[i], text)
	}
}

func TestTheTimeoutGrowsWithThePrompt(t *testing.T) {
	tests := []struct {
		configured time.Duration
		tokens     int
		want       time.Duration
	}{
		{0, 100, 100 * time.Millisecond},
		{0, 16_000, 200 * time.Millisecond},
		{0, 1_000_000, 500 * time.Millisecond},
		{3 * time.Second, 100, 3 * time.Second},
	}
	for _, test := range tests {
		p := Producer{config: config{Timeout: timeout(test.configured)}}
		assert.Equal(t, test.want, p.config.timeoutFor(test.tokens))
		assert.Greater(t, p.ProduceTimeout(), test.want)
	}
}

func TestAWrongParameterIsNamed(t *testing.T) {
	text := filepath.Join(t.TempDir(), "text")
	require.NoError(t, os.WriteFile(text, []byte("two words"), 0o600))
	const node = `"nodes": ["127.0.0.1:1"]`
	tests := map[string]string{
		``:                                                         "nodes is empty",
		`{"address": "kvindex:9590"}`:                              "the parameters are nodes",
		`{"nodes": "kvindex:9590"}`:                                "nodes (a list)",
		`{"nodes": ["kvindex"]}`:                                   "is not host:port",
		`{"nodes": ["kvindex:99999"]}`:                             "is not host:port",
		`{"nodes": ["https://kvindex:9590"]}`:                      "enable TLS with the parameter tls",
		`{"nodes": ["https://kvindex"]}`:                           "enable TLS with the parameter tls",
		`{` + node + `, "timeout": 100}`:                           `such as "200ms"`,
		`{` + node + `, "timeout": "-1s"}`:                         "not a positive duration",
		`{` + node + `, "tokenFile": "/missing"}`:                  "tokenFile: open /missing",
		`{` + node + `, "tokenFile": "TEXT"}`:                      "must contain one token",
		`{` + node + `, "tls": {"caFile": "/missing"}}`:            "tls.caFile: open /missing",
		`{` + node + `, "tls": {"caFile": "TEXT"}}`:                "must be in PEM format",
		`{` + node + `, "tls": {"certFile": "TEXT"}}`:              "set both or neither",
		`{` + node + `, "tls": {"certFile": "a", "keyFile": "b"}}`: "tls.certFile and tls.keyFile: open a",
	}
	for parameters, want := range tests {
		_, err := create(t.Context(), strings.ReplaceAll(parameters, "TEXT", text))
		assert.ErrorContains(t, err, want, parameters)
	}
}
