package producer

import (
	"context"
	"net/http"
	"sync"
	"time"
)

const (
	// probeDelay is the time for which a call to an engine runs before the engine is probed.
	probeDelay = 500 * time.Millisecond
	// probePatience is the time after which an engine that has not answered its probe is frozen.
	probePatience = 2 * time.Second
	// probeTimeout ends a probe, so that a lost one does not exclude its engine forever.
	probeTimeout = 30 * time.Second
)

// prober tells a frozen engine from a slow one. A timeout cannot, because a healthy
// engine may need many seconds for a long prompt, an image or a burst of requests.
//
// An engine is frozen while a GET /health has been open for longer than the patience.
// Any response or error ends that state: llm-d itself retries a call that fails.
type prober struct {
	delay, patience time.Duration
	transport       http.RoundTripper

	mutex sync.Mutex
	// open maps a host:port to its unanswered probe.
	open map[string]*probe
}

type probe struct {
	// overdue is the time from which the engine is frozen.
	overdue time.Time
	ended   chan struct{}
}

func newProber() *prober {
	return &prober{
		delay:     probeDelay,
		patience:  probePatience,
		transport: &http.Transport{DisableKeepAlives: true},
		open:      map[string]*probe{},
	}
}

// watch calls onFrozen if the engine is frozen, or freezes before ctx ends. It does not block.
func (p *prober) watch(ctx context.Context, address string, onFrozen func()) {
	if p.isFrozen(address) {
		onFrozen()
		return
	}
	go func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(p.delay):
			}
			current := p.start(address)
			select {
			case <-ctx.Done():
				return
			case <-current.ended:
			case <-time.After(time.Until(current.overdue)):
				onFrozen()
				return
			}
		}
	}()
}

func (p *prober) isFrozen(address string) bool {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	current, ok := p.open[address]
	return ok && !time.Now().Before(current.overdue)
}

// start returns the engine's open probe, and sends one if there is none.
func (p *prober) start(address string) *probe {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if current, ok := p.open[address]; ok {
		return current
	}
	started := &probe{overdue: time.Now().Add(p.patience), ended: make(chan struct{})}
	p.open[address] = started
	go func() {
		p.send(address)
		p.mutex.Lock()
		defer p.mutex.Unlock()
		delete(p.open, address)
		close(started.ended)
	}()
	return started
}

// send returns when the engine has answered, the call has failed, or probeTimeout has passed.
func (p *prober) send(address string) {
	ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/health", nil)
	if err != nil {
		return
	}
	if response, err := p.transport.RoundTrip(request); err == nil {
		_ = response.Body.Close()
	}
}
