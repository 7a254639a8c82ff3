package producer

import (
	"context"
	"encoding/json"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requesthandling/parsers/openai"
	parserutil "github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requesthandling/parsers/util"
)

// parser is llm-d's parser of OpenAI's APIs, except that it keeps the order of the
// keys in a Responses request. llm-d tokenizes a copy with sorted keys and forwards
// the original, so the two prompts would differ from the first tool schema on.
type parser struct{ *openai.OpenAIParser }

var (
	_ requesthandling.Parser            = parser{}
	_ requesthandling.ModelNameRewriter = parser{}
	_ requesthandling.PriorityRewriter  = parser{}
)

// installParser puts [parser] in the place of llm-d's openai-parser. llm-d creates
// plugins in no fixed order, so this replaces both the instances and the factory.
func installParser(handle plugin.Handle) {
	for name, existing := range handle.GetAllPluginsWithNames() {
		if original, ok := existing.(*openai.OpenAIParser); ok {
			handle.AddPlugin(name, parser{original})
		}
	}
	plugin.Registry[openai.OpenAIParserType] = func(name string, _ *json.Decoder, _ plugin.Handle) (plugin.Plugin, error) {
		return parser{openai.NewOpenAIParser().WithName(name)}, nil
	}
}

// ParseRequest implements [requesthandling.Parser].
func (p parser) ParseRequest(ctx context.Context, body []byte, headers map[string]string) (*requesthandling.ParseResult, error) {
	result, err := p.OpenAIParser.ParseRequest(ctx, body, headers)
	if err != nil || result.Body.Responses == nil {
		return result, err
	}
	// If llm-d rewrites the model or the priority, it serializes the payload again.
	// The envelope has nested values as raw JSON, so their order survives that.
	envelope, err := parserutil.UnmarshalEnvelope(body)
	if err != nil {
		return nil, err
	}
	// llm-d's estimate of the output length reads this field in its decoded form.
	decoded, _ := result.Body.Payload.AsMap()
	if reasoning, ok := decoded["reasoning"]; ok {
		envelope["reasoning"] = reasoning
	}
	result.Body.Payload = requesthandling.PayloadMap(envelope)
	result.Body.RawBody = body
	return result, nil
}
