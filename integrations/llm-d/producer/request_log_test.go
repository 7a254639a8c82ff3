package producer

import (
	"encoding/json"
	"testing"

	"github.com/go-logr/logr/funcr"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"sigs.k8s.io/controller-runtime/pkg/log"
)

func TestResponsesAreNotReadByDefault(t *testing.T) {
	created, err := create(t.Context(), `{"nodes": ["127.0.0.1:1"]}`)
	require.NoError(t, err)
	assert.NotImplements(t, (*requestcontrol.ResponseBodyProcessor)(nil), created)
}

func TestARequestHasOneLineWithOnlyTheseFields(t *testing.T) {
	tests := map[string]struct {
		chosen *fakeIndex
		tokens float64
		trust  string
	}{
		"kvindex's match":  {answering(length(secondRank, live, 640, 640), length(engine, partial, 320, 320)), 320, "partial"},
		"llm-d's estimate": {answering(length(secondRank, live, 640, 640), length(engine, pending, 0, 0)), 128, "estimate"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			created, err := create(t.Context(), `{"nodes": ["127.0.0.1:1"], "logRequests": true}`)
			require.NoError(t, err)
			p := created.(loggingProducer)
			p.index = test.chosen
			var lines []string
			ctx := log.IntoContext(t.Context(), funcr.NewJSON(func(line string) { lines = append(lines, line) }, funcr.Options{}))

			request := newRequest(1)
			request.Body.TokenizedRequest.CacheSalt = "secret"
			endpoints := produce(t, p.Producer, request, engine, secondRank)
			decision := &scheduling.SchedulingResult{
				PrimaryProfileName: "default",
				ProfileResults:     map[string]*scheduling.ProfileRunResult{"default": {TargetEndpoints: endpoints[:1]}},
			}
			require.NoError(t, p.PreRequest(ctx, request, decision))
			p.ResponseBody(ctx, request, &requestcontrol.Response{StartOfStream: true}, nil)
			usage := requesthandling.Usage{PromptTokenDetails: &requesthandling.PromptTokenDetails{CachedTokens: 304}}
			p.ResponseBody(ctx, request, &requestcontrol.Response{EndOfStream: true, Usage: usage, TerminationCause: requestcontrol.TerminationCauseNatural}, nil)

			require.Len(t, lines, 1)
			var fields map[string]any
			require.NoError(t, json.Unmarshal([]byte(lines[0]), &fields))
			assert.Contains(t, fields, "first_chunk_ms")
			for _, other := range []string{"logger", "level", "first_chunk_ms"} {
				delete(fields, other)
			}
			assert.Equal(t, map[string]any{
				"msg": "kvindex request", "model": "llama", "result": "matched", "prompt_tokens": 1000.0,
				"best": secondRank, "best_tokens": 640.0, "best_trust": "live",
				"chosen": engine, "chosen_tokens": test.tokens, "chosen_trust": test.trust,
				"cached_tokens": 304.0, "end": string(requestcontrol.TerminationCauseNatural),
			}, fields)

			// A client that leaves before the response has had no first chunk.
			request = newRequest(1)
			produce(t, p.Producer, request, engine)
			p.ResponseBody(ctx, request, &requestcontrol.Response{StartOfStream: true, EndOfStream: true, TerminationCause: requestcontrol.TerminationCauseClientDisconnect}, nil)
			require.Len(t, lines, 2)
			assert.NotContains(t, lines[1], "first_chunk_ms")
		})
	}
}
