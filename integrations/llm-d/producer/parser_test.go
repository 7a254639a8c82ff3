package producer

import (
	"encoding/json"
	"testing"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requesthandling/parsers/openai"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	unsortedTools = `[{"type":"function","name":"weather","parameters":{"type":"object","properties":{"unit":{},"city":{}}}}]`
	responsesBody = `{"model": "llama", "input": "Why?", "stream": true, "reasoning": {"effort": "high"}, "tools": ` + unsortedTools + `}`
)

func parseBody(t *testing.T, path, body string) *requesthandling.InferenceRequestBody {
	result, err := parser{openai.NewOpenAIParser()}.ParseRequest(t.Context(), []byte(body), map[string]string{":path": path})
	require.NoError(t, err)
	return result.Body
}

func TestAResponsesRequestIsTokenizedAsItWasSent(t *testing.T) {
	body := parseBody(t, "/v1/responses", responsesBody)
	assert.Equal(t, requesthandling.RawPayload(responsesBody), body.WirePayload())
	assert.Equal(t, "llama", body.Model)
	assert.True(t, body.Stream)
	payload, _ := body.Payload.AsMap()
	assert.Equal(t, map[string]any{"effort": "high"}, payload["reasoning"])
}

func TestARewrittenResponsesRequestKeepsTheOrderOfItsTools(t *testing.T) {
	body := parseBody(t, "/v1/responses", responsesBody)
	body.MutatePayloadMap(func(payload requesthandling.PayloadMap) { payload["priority"] = 1 })
	forwarded, err := body.WirePayload().(requesthandling.Marshaler).Marshal()
	require.NoError(t, err)
	assert.Contains(t, string(forwarded), unsortedTools)
	assert.Contains(t, string(forwarded), `"priority":1`)
}

func TestAnInvalidResponsesRequestIsRefused(t *testing.T) {
	headers := map[string]string{":path": "/v1/responses"}
	_, err := parser{openai.NewOpenAIParser()}.ParseRequest(t.Context(), []byte(`{"model": "llama"}`), headers)
	assert.ErrorContains(t, err, "must have input field")
}

func TestTheParserIsReplacedInEitherOrderOfCreation(t *testing.T) {
	handle := plugin.NewEppHandle(t.Context(), nil)
	handle.AddPlugin("earlier", openai.NewOpenAIParser().WithName("earlier"))
	plugin.Registry[openai.OpenAIParserType] = openai.OpenAIParserPluginFactory
	_, err := New("kvindex", plugin.StrictDecoder(json.RawMessage(`{"nodes": ["127.0.0.1:1"]}`)), handle)
	require.NoError(t, err)
	later, err := plugin.Registry[openai.OpenAIParserType]("later", nil, handle)
	require.NoError(t, err)

	for name, created := range map[string]plugin.Plugin{"earlier": handle.Plugin("earlier"), "later": later} {
		assert.IsType(t, parser{}, created)
		assert.Equal(t, plugin.TypedName{Type: openai.OpenAIParserType, Name: name}, created.TypedName())
	}
}
