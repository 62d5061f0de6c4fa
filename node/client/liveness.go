package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file detects unresponsive nodes. While a request waits for its response, the client sends liveness
// probes to the node. Without them, a slow operation would look like a stopped process or a lost machine.
// HTTP/2 has pings for this purpose, but serving a signing request over HTTP/2 costs a node 50% more. Requests
// therefore normally use HTTP/1.1, and probes use a separate connection.

const (
	dialTimeout = 5 * time.Second
	// probeDelay is how long a request waits for its response before the client probes the node. It is also how
	// long a probe may take before it counts as late, since a node that is not busy responds within that time.
	probeDelay = time.Second
	// probeTimeout is how long a node has to respond to a probe. It is also how long a connection may go without
	// a TCP acknowledgement.
	probeTimeout = 5 * time.Second
	// avoidTTL is how long a node that seems to hang is tried only after all the others.
	avoidTTL = time.Minute
)

// unresponsiveError means that a node did not respond to liveness probes, although it may accept connections.
type unresponsiveError struct {
	timeout time.Duration
	cause   error
}

func (e *unresponsiveError) Error() string {
	return fmt.Sprintf("node did not respond to health checks within %v: %v", words.Duration(e.timeout), e.cause)
}
func (e *unresponsiveError) Unwrap() error { return e.cause }

// requestHooks holds the progress callbacks and the options for sending a request to one address.
type requestHooks struct {
	connected func() // called when there is a connection, after which the request may reach the node
	probeLate func() // called when the node has not responded to a probe within probeDelay
	// probes receives the results of the liveness probes. It must not be nil.
	probes *probeStatus
	// gotEstimate, if set, is called when the node announces how long its response will take.
	gotEstimate func(time.Duration)
	// notForwarded, if set, is called if the node had to queue a key operation that it could not forward to another.
	notForwarded func()
	// serverKey, if set, receives the fingerprint of the server that responds.
	serverKey *Fingerprint
	// repeated is set if the request has been tried before, at this or another address.
	repeated bool
	// noReconnect prevents a retry at this address if the connection breaks.
	noReconnect bool
	// hasAlternative is set if there is another address to try after this one.
	hasAlternative bool
}

// probeStatus is what the liveness probes of one request have shown about its node.
type probeStatus struct {
	answered atomic.Bool // the node has responded to a probe
	late     atomic.Bool // the latest probe is overdue
}

// handleInterim passes the time estimate of a 1xx response to gotEstimate. It ignores implausible values.
func (h requestHooks) handleInterim(header http.Header) {
	seconds, err := strconv.ParseFloat(header.Get(api.HeaderExpected), 64)
	plausible := err == nil && seconds > 0 && seconds < 1e6
	if plausible && h.gotEstimate != nil {
		h.gotEstimate(time.Duration(seconds * float64(time.Second)))
	}
}

// whileAlive returns a context for req that is cancelled, with an unresponsiveError as its cause, if the node
// stops responding to probes. It calls hooks.probeLate each time a probe takes longer than c.probeDelay. The
// caller must call the returned function to stop the probes.
func (c *Client) whileAlive(req *http.Request, call *call, hooks requestHooks) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(req.Context())
	firstDelay := c.probeDelay
	if call.isLookup() { // a lookup waits for no device, so a delay is suspicious sooner
		firstDelay /= 2
	}
	watch := time.AfterFunc(firstDelay, func() {
		for ctx.Err() == nil {
			late := time.AfterFunc(c.probeDelay, func() {
				hooks.probes.late.Store(true)
				hooks.probeLate()
			})
			err := c.awaitAlive(ctx, req)
			late.Stop()
			if err != nil {
				cancel(&unresponsiveError{c.probeTimeout, err})
				return
			}
			hooks.probes.answered.Store(true)
			hooks.probes.late.Store(false)
			// The node may hang just after this probe. The pause adds to the time until the client notices that.
			select {
			case <-time.After(2 * c.probeDelay):
			case <-ctx.Done():
			}
		}
	})
	return ctx, func() {
		watch.Stop()
		cancel(nil)
	}
}

// seemsHung reports whether an attempt that ended with err was abandoned, or timed out, while a probe was overdue.
func (s *probeStatus) seemsHung(err error) bool {
	if err == nil || !s.late.Load() || errors.As(err, new(*api.Error)) {
		return false
	}
	return !isConnectionLost(err) || errors.Is(err, syscall.ETIMEDOUT)
}

// avoid makes requests try address last, until avoidTTL has passed or [Client.Prefer] is called for it.
func (c *Client) avoid(address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.avoidUntil[address] = time.Now().Add(avoidTTL)
}

// avoidedLastLocked moves the addresses that the client avoids to the end. It overwrites its argument.
func (c *Client) avoidedLastLocked(addresses []string) []string {
	maps.DeleteFunc(c.avoidUntil, func(_ string, until time.Time) bool { return !time.Now().Before(until) })
	if len(c.avoidUntil) > 0 {
		// The other addresses have the zero time. If all are avoided, the one that failed longest ago comes first.
		slices.SortStableFunc(addresses, func(a, b string) int { return c.avoidUntil[a].Compare(c.avoidUntil[b]) })
	}
	return addresses
}

// awaitAlive waits up to c.probeTimeout for the node of req to respond to a probe. It retries after an error,
// which may only mean that the node has reached its connection limit.
func (c *Client) awaitAlive(ctx context.Context, req *http.Request) error {
	ctx, cancel := context.WithTimeout(ctx, c.probeTimeout)
	defer cancel()
	var lastErr error
	for ctx.Err() == nil {
		// All requests that wait for the node share one probe, so the probe must not be cancelled together
		// with the request that started it.
		results := c.probeGroup.DoChan(req.URL.Host, func() (any, error) {
			return nil, c.sendProbe(context.WithoutCancel(ctx), req)
		})
		select {
		case result := <-results:
			if lastErr = result.Err; lastErr == nil {
				return nil
			}
		case <-ctx.Done():
		}
	}
	return cmp.Or(lastErr, ctx.Err())
}

// sendProbe sends one liveness probe to the node of req. Any HTTP status counts as success. A probe that gets no
// response takes at least c.probeDelay, which paces the retries.
func (c *Client) sendProbe(ctx context.Context, req *http.Request) error {
	ctx, cancel := context.WithTimeout(ctx, c.probeTimeout)
	defer cancel()
	earliestRetry := time.After(c.probeDelay)
	probeURL := *req.URL
	probeURL.Path, probeURL.RawQuery = c.routes[api.HealthAlive].Path, ""
	probe, err := http.NewRequestWithContext(ctx, http.MethodGet, probeURL.String(), nil)
	if err != nil {
		return err
	}
	resp, err := c.probe.Do(probe)
	if err != nil {
		<-earliestRetry
		return err
	}
	return resp.Body.Close()
}

// responds reports whether a trusted node at address responds to a probe within c.probeDelay.
func (c *Client) responds(ctx context.Context, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, c.probeDelay)
	defer cancel()
	probeURL := "https://" + address + c.routes[api.HealthAlive].Path
	probe, err := http.NewRequestWithContext(ctx, http.MethodGet, probeURL, nil)
	if err != nil {
		return false
	}
	resp, err := c.probe.Do(probe)
	return err == nil && resp.Body.Close() == nil
}
