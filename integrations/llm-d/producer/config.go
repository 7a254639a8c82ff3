package producer

import (
	"encoding/json"
	"fmt"
	"time"

	"kvindex.io/llm-d/internal/nodes"
)

// The default timeout is a quarter of a prompt's prefill time at 20,000 tokens
// a second, as in kvindex's other clients, within these limits.
const (
	timeoutPerToken = time.Second / 80_000
	minTimeout      = 100 * time.Millisecond
	maxTimeout      = 500 * time.Millisecond
)

// config has the plugin's parameters.
type config struct {
	nodes.Config
	// Tenant is the tenant of the pool's workers in kvindex. Empty means "default".
	Tenant string `json:"tenant"`
	// Timeout is the longest wait for the matches of one request. Zero selects the default.
	Timeout timeout `json:"timeout"`
	// LogRequests enables one log line for each request, with its matches and without its text.
	LogRequests bool `json:"logRequests"`
}

type timeout time.Duration

func (t *timeout) UnmarshalJSON(data []byte) error {
	var text string
	// Any other JSON value leaves the text empty, which is no duration.
	_ = json.Unmarshal(data, &text)
	parsed, err := time.ParseDuration(text)
	if err != nil || parsed <= 0 {
		return fmt.Errorf(`timeout: %s is not a positive duration with a unit, such as "200ms"`, data)
	}
	*t = timeout(parsed)
	return nil
}

// parseConfig decodes the parameters, which are nil if the configuration has none.
func parseConfig(parameters *json.Decoder) (config, error) {
	var parsed config
	if parameters == nil {
		return parsed, nil
	}
	if err := parameters.Decode(&parsed); err != nil {
		return parsed, fmt.Errorf("%w; the parameters are nodes (a list), tenant, timeout, logRequests, tokenFile and tls (with caFile, certFile, keyFile and serverName)", err)
	}
	return parsed, nil
}

func (c config) timeoutFor(tokens int) time.Duration {
	if c.Timeout != 0 {
		return time.Duration(c.Timeout)
	}
	return min(max(time.Duration(tokens)*timeoutPerToken, minTimeout), maxTimeout)
}

func (c config) longestTimeout() time.Duration {
	return max(time.Duration(c.Timeout), maxTimeout)
}
