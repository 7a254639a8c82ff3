package producer

import (
	"strings"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"
	"github.com/llm-d/llm-d-router/pkg/kvcache"

	"kvindex.io/llm-d/internal/kvindexv1"
)

const (
	// offloadedWeight is llm-d's default weight of a block in host memory. kvindex's
	// short answer does not tell slower tiers from the host, so they get it too.
	offloadedWeight = 0.8
	// offloadedTier stands for all those tiers. Calling it "cpu" would make llm-d
	// pull blocks from a peer's host memory that may not be there.
	offloadedTier = "offloaded"
	// defaultBlockSize applies if neither kvindex nor llm-d knows the engine's.
	defaultBlockSize = 16
)

// match is kvindex's answer for one address. The zero value means no answer.
type match struct {
	// cachedTokens is the prefix on any tier, and deviceTokens its part on the device.
	cachedTokens, deviceTokens int
	// blockSize is 0 until the engine has published its first block.
	blockSize int
	// showsEvictions is false if kvindex may lack blocks that are in use.
	showsEvictions bool
	drained        bool
	trust          kvindexv1.TrustState
}

// byAddress returns the match of each address. If data-parallel ranks share an
// address, llm-d cannot choose among them, and the longest match counts.
func byAddress(answer *kvindexv1.MatchResponse) map[string]match {
	matches := map[string]match{}
	for _, length := range answer.Lengths {
		found := match{
			cachedTokens:   int(length.MatchedTokens),
			deviceTokens:   int(length.DeviceTokens),
			blockSize:      int(length.BlockSize),
			showsEvictions: length.ShowsEvictions,
			drained:        length.Drained,
			trust:          length.State,
		}
		// The engine may have evicted these blocks, or restarted.
		if length.State == kvindexv1.TrustState_TRUST_STATE_SUSPECT {
			found.cachedTokens /= 2
			found.deviceTokens /= 2
		}
		for _, addr := range length.Addresses {
			if other, ok := matches[addr]; !ok || found.cachedTokens > other.cachedTokens {
				matches[addr] = found
			}
		}
	}
	return matches
}

// add returns the match for the prompts of m and the next prompt together.
func (m match) add(next match) match {
	next.cachedTokens += m.cachedTokens
	next.deviceTokens += m.deviceTokens
	return next
}

// trustName returns the trust state as kvindex's commands print it.
func (m match) trustName(isEstimate bool) string {
	if isEstimate {
		return estimatedTrust
	}
	return strings.ToLower(strings.TrimPrefix(m.trust.String(), "TRUST_STATE_"))
}

// info converts the match to llm-d's attribute. The estimate, which may be nil,
// replaces a match that is not longer and does not show evictions.
func (m match) info(tokens *scheduling.TokenizedRequest, estimate *prefix.PrefixCacheMatchInfo) *prefix.PrefixCacheMatchInfo {
	if !m.showsEvictions && estimate != nil && predictedTokens(estimate, tokens) >= m.cachedTokens {
		return estimate
	}
	blockSize := m.blockSize
	if blockSize == 0 {
		blockSize = defaultBlockSize
	}
	promptBlocks := 0
	for _, prompt := range tokens.Prompts {
		promptBlocks += len(prompt.TokenIDs) / blockSize
	}
	cachedBlocks := m.cachedTokens / blockSize
	deviceBlocks := m.deviceTokens / blockSize
	weightedBlocks := deviceBlocks + int(offloadedWeight*float64(cachedBlocks-deviceBlocks))
	byTier := map[string]int{kvcache.GPUTier: deviceBlocks}
	if cachedBlocks > deviceBlocks {
		byTier[offloadedTier] = cachedBlocks
	}
	// llm-d's scorer logs an error for a prompt without blocks.
	return prefix.NewPrefixCacheMatchInfo(weightedBlocks, max(promptBlocks, 1), blockSize).
		WithCachedBlockCount(cachedBlocks).
		WithCachedBlocksByTier(byTier)
}

// predictedTokens returns the cached tokens of an attribute. The last block of
// an estimate may reach beyond the prompt's end.
func predictedTokens(info *prefix.PrefixCacheMatchInfo, tokens *scheduling.TokenizedRequest) int {
	if info == nil {
		return 0
	}
	return min(info.CachedBlockCount()*info.BlockSizeTokens(), tokens.TokenCount())
}
