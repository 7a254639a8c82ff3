package producer

import (
	"context"
	"encoding/binary"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/tokenizer"

	"kvindex.io/llm-d/internal/kvindexv1"
)

// query returns kvindex's matches by address. If a request has several prompts,
// their matches are added up, as in llm-d's own producers.
func (p *Producer) query(ctx context.Context, request *scheduling.InferenceRequest) (map[string]match, error) {
	// Made-up token ids would get a live match of 0, which overrides llm-d's estimate.
	if failure, ok := scheduling.ReadRequestAttribute[problem](request, tokenProblemKey); ok {
		return nil, failure
	}
	if source, ok := p.handle.Plugin(tokenizer.PluginType).(*tokenizer.Plugin); ok && source.Backend() != tokenizer.BackendVLLM {
		return nil, problem{estimatedTokens, "token-producer uses the backend " + source.Backend()}
	}
	tokens := request.Body.TokenizedRequest
	ctx, cancel := context.WithTimeout(ctx, p.config.timeoutFor(tokens.TokenCount()))
	defer cancel()

	sums := map[string]match{}
	for _, prompt := range tokens.Prompts {
		if len(prompt.TokenIDs) == 0 {
			continue
		}
		answer, err := p.index.Match(ctx, &kvindexv1.MatchRequest{
			Prompt: p.encode(request.TargetModel, tokens.CacheSalt, prompt),
			// Only the short form is read, which lists all workers. 0 would ask for all details.
			TopK: new(uint32(1)),
		})
		if err != nil {
			return nil, err
		}
		if answer.GetNoMatch().GetReason() == kvindexv1.NoMatchReason_NO_MATCH_REASON_UNKNOWN_MODEL {
			return nil, problem{unknownModel, answer.NoMatch.Message}
		}
		for addr, found := range byAddress(answer) {
			sums[addr] = sums[addr].add(found)
		}
	}
	return sums, nil
}

// encode converts a prompt. kvindex resolves a model name that is an alias or a LoRA adapter.
func (p *Producer) encode(model, salt string, prompt requesthandling.PromptTokens) *kvindexv1.Prompt {
	encoded := &kvindexv1.Prompt{
		Model:      model,
		Tenant:     p.config.Tenant,
		TokenIdsLe: make([]byte, 0, 4*len(prompt.TokenIDs)),
	}
	for _, id := range prompt.TokenIDs {
		encoded.TokenIdsLe = binary.LittleEndian.AppendUint32(encoded.TokenIdsLe, id)
	}
	if salt != "" {
		encoded.CacheSalt = &salt
	}
	for _, item := range prompt.MultiModalFeatures {
		encoded.Items = append(encoded.Items, &kvindexv1.PromptItem{
			Identifier: item.Hash,
			Offset:     uint64(item.Offset),
			Length:     uint64(item.Length),
		})
	}
	return encoded
}
