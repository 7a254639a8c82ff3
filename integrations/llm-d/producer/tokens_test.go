package producer

import (
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/datalayer"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/tokenizer"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	chatPath = "/v1/chat/completions"
	chatBody = `{"model": "llama", "messages": [{"role": "user", "content": "a question"}]}`

	testPatience = 500 * time.Millisecond
)

var renderedIDs = []uint32{1, 2, 3}

// fakeEngine answers /health at once and /render after renderTime, unless it is frozen.
type fakeEngine struct {
	renderTime time.Duration
	// status replaces the status 200 of /render.
	status int
	frozen atomic.Bool
	// renders counts the answered calls, without those of llm-d's warm-up.
	renders atomic.Int32
	address string
}

func frozenEngine() *fakeEngine {
	fake := new(fakeEngine)
	fake.frozen.Store(true)
	return fake
}

func (e *fakeEngine) start(t *testing.T) {
	testCtx := t.Context()
	server := httptest.NewServer(http.HandlerFunc(func(writer http.ResponseWriter, request *http.Request) {
		body, _ := io.ReadAll(request.Body)
		for e.frozen.Load() && testCtx.Err() == nil {
			time.Sleep(10 * time.Millisecond)
		}
		if request.URL.Path == "/health" {
			return
		}
		time.Sleep(e.renderTime)
		if strings.Contains(string(body), "a question") {
			e.renders.Add(1)
		}
		if e.status != 0 {
			writer.WriteHeader(e.status)
			return
		}
		_ = json.NewEncoder(writer).Encode(map[string]any{"token_ids": renderedIDs})
	}))
	t.Cleanup(server.Close)
	e.address = server.Listener.Addr().String()
}

// discovery receives the extractor through which llm-d's token-producer learns of endpoints.
type discovery struct{ extractor datalayer.EndpointExtractor }

func (d *discovery) Register(registration datalayer.PendingRegistration) error {
	d.extractor = registration.Extractor.(datalayer.EndpointExtractor)
	return nil
}

// tokenizingAt returns a producer beside llm-d's real token-producer, which calls the engines in turn.
func tokenizingAt(t *testing.T, nodes *fakeIndex, engines ...*fakeEngine) *Producer {
	p := newProducer(t, nodes)
	p.prober.delay = 10 * time.Millisecond
	p.prober.patience = testPatience
	parameters := json.RawMessage(`{"modelName": "llama", "vllm": {"endpointDiscovery": {}}}`)
	source, err := tokenizer.PluginFactory(tokenizer.PluginType, plugin.StrictDecoder(parameters), p.handle)
	require.NoError(t, err)
	p.handle.AddPlugin(tokenizer.PluginType, source)

	var registrar discovery
	require.NoError(t, source.(datalayer.Registrant).RegisterDependencies(&registrar))
	for _, fake := range engines {
		fake.start(t)
		host, port, err := net.SplitHostPort(fake.address)
		require.NoError(t, err)
		metadata := &datalayer.EndpointMetadata{ID: datalayer.ID{Name: port}, Address: host, Port: port}
		event := datalayer.EndpointEvent{Type: datalayer.EventAddOrUpdate, Endpoint: datalayer.NewEndpoint(metadata, nil)}
		require.NoError(t, registrar.extractor.Extract(t.Context(), event))
	}
	return p
}

func screened(t *testing.T, p *Producer, path, body string) *scheduling.InferenceRequest {
	request := &scheduling.InferenceRequest{TargetModel: "llama", Body: parseBody(t, path, body)}
	p.Screen(t.Context(), request, nil)
	return request
}

func assertRendered(t *testing.T, request *scheduling.InferenceRequest) {
	if assert.NotZero(t, request.Body.TokenizedRequest.TokenCount()) {
		assert.Equal(t, renderedIDs, request.Body.TokenizedRequest.Prompts[0].TokenIDs)
	}
}

func TestATokenizedRequestGetsItsMatch(t *testing.T) {
	nodes := answering()
	p := tokenizingAt(t, nodes, new(fakeEngine))
	produce(t, p, screened(t, p, chatPath, chatBody))
	require.Len(t, nodes.queries, 1)
	assert.Equal(t, []byte{1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0}, nodes.queries[0].Prompt.TokenIdsLe)
}

func TestAFrozenEngineIsSkippedUntilItAnswers(t *testing.T) {
	frozen := frozenEngine()
	p := tokenizingAt(t, answering(), frozen, new(fakeEngine))

	start := time.Now()
	var burst sync.WaitGroup
	for range 16 {
		burst.Go(func() { assertRendered(t, screened(t, p, chatPath, chatBody)) })
	}
	burst.Wait()
	assert.Less(t, time.Since(start), 10*time.Second)
	require.True(t, p.prober.isFrozen(frozen.address))

	// Half of these requests get the frozen engine first, and must not wait for it again.
	start = time.Now()
	for range 20 {
		assertRendered(t, screened(t, p, chatPath, chatBody))
	}
	assert.Less(t, time.Since(start), 5*testPatience)

	frozen.frozen.Store(false)
	assert.Eventually(t, func() bool { return !p.prober.isFrozen(frozen.address) }, 10*time.Second, 10*time.Millisecond)
}

func TestASlowEngineTokenizesALongPromptOnce(t *testing.T) {
	first := &fakeEngine{renderTime: 3 * testPatience}
	second := &fakeEngine{renderTime: 3 * testPatience}
	p := tokenizingAt(t, answering(), first, second)
	assertRendered(t, screened(t, p, chatPath, chatBody))
	assert.EqualValues(t, 1, first.renders.Load()+second.renders.Load())
}

func TestARequestThatNoEngineTokenizesGetsTheEstimate(t *testing.T) {
	tests := map[string]struct {
		engine            *fakeEngine
		path, body, cause string
	}{
		"no /render": {&fakeEngine{status: http.StatusNotFound}, chatPath, chatBody, "status 404"},
		"all frozen": {frozenEngine(), chatPath, chatBody, errFrozen.Error()},
		"embeddings": {new(fakeEngine), "/v1/embeddings", `{"model": "llama", "input": "a question"}`, "unsupported request"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			nodes := answering(length(engine, live, 0, 0))
			p := tokenizingAt(t, nodes, test.engine)
			request := screened(t, p, test.path, test.body)
			require.NotZero(t, request.Body.TokenizedRequest.TokenCount())
			failure, _ := scheduling.ReadRequestAttribute[problem](request, tokenProblemKey)
			assert.Contains(t, failure.cause, test.cause)

			assert.Equal(t, estimate, read(p, produce(t, p, request, engine)[0]))
			assert.Empty(t, nodes.queries)
			assert.EqualValues(t, 1, testutil.ToFloat64(p.results.counter.WithLabelValues(string(noTokens))))
		})
	}
}
