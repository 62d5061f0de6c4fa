package relay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// DefaultReconnectTimeout is a value for Config.ReconnectTimeout that is long enough for the agent to restart.
	DefaultReconnectTimeout = 5 * time.Second
	// startupTimeoutFactor multiplies the reconnect timeout for the first [Client.Identity] and for an uncached list.
	// A program such as a web server typically exits if its first query of the PKCS #11 token fails.
	startupTimeoutFactor = 6

	// redialDelay is the pause between two connection attempts.
	redialDelay = 20 * time.Millisecond
	// minGreetingTimeout is how long an attempt waits for the greeting even if the reconnect timeout has expired.
	minGreetingTimeout = 250 * time.Millisecond
	// outageWarningDelay is how long an outage lasts before it is logged, unless the reconnect timeout is shorter.
	outageWarningDelay = 2 * time.Second
	// outageResetInterval is the longest gap between two failures that belong to the same outage.
	outageResetInterval = 10 * time.Second
	// minIdleTimeout is the minimum time that a call waits for the agent's next message.
	minIdleTimeout = 5 * heartbeatInterval
	// maxSends limits how often one request is sent, in case the request itself crashes the agent.
	maxSends = 10
)

// Config configures a [Client].
type Config struct {
	// Dial opens a new connection to the agent.
	Dial func(context.Context) (net.Conn, error)
	// ReconnectTimeout is how long the agent may be unreachable before calls fail. It is measured from the start of
	// the outage, not per call, so once it has elapsed each further call fails quickly. That matters in a program
	// such as nginx, where a waiting call blocks an entire worker process.
	ReconnectTimeout time.Duration
	// Program and PID identify the calling program in the agent's log.
	Program string
	PID     int
	Log     *slog.Logger
}

// Client is the relay's side of the protocol. It implements [agent.Custodian] by forwarding calls to an agent.
// It waits for an unreachable agent, and resends a request that received no response if its method is safe to retry.
//
// A relay is a process that holds a program's PKCS #11 sessions, so that they survive a restart of the agent. Each
// call uses a new connection: the agent sends a greeting, the client sends one request, and the agent sends
// heartbeats and results until its final response.
type Client struct {
	config Config

	mu        sync.Mutex // protects the following fields
	greeting  *greeting  // the most recent greeting, or nil before the first handshake
	outage    outage
	listCache map[listID][]response // the last successful result of each list request
}

// outage is a period during which every attempt to reach the agent has failed.
type outage struct {
	since, last time.Time // the start of the outage, and the time of its latest failure
	logged      bool
}

// New returns a client. It does not connect yet.
func New(config Config) *Client {
	config.Program = truncate(config.Program, maxName)
	return &Client{config: config, listCache: map[listID][]response{}}
}

// roundTrip sends a request and returns the responses that carry a key or data. timeout is the longest outage that
// it waits for. If the connection breaks, a retryable request is resent, up to maxSends times in total. Any other
// request then fails with api.CodeTimeout, because its outcome is unknown.
func (c *Client) roundTrip(ctx context.Context, r request, timeout time.Duration) ([]response, error) {
	r.Version, r.Program, r.PID = version, c.config.Program, c.config.PID
	message, err := encode(r, maxRequest)
	if err != nil {
		return nil, &api.Error{Code: api.CodeTooLarge, Message: err.Error()}
	}

	for sends := 1; ; sends++ {
		conn, err := c.connect(ctx, timeout)
		if err != nil {
			return nil, err
		}
		responses, lastSeen, err := c.exchange(ctx, conn, message)
		switch apiErr := (*api.Error)(nil); {
		case err == nil || errors.As(err, &apiErr):
			return responses, err
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case !methods[r.Method].retryable:
			return nil, &api.Error{Code: api.CodeTimeout,
				Message: "the agent did not respond, but may have carried out the request: " + err.Error(),
				Hint:    "check whether the request took effect before you try again"}
		}
		c.recordFailure(lastSeen, err)
		// An exceeded deadline means that the agent has already been silent for at least ReconnectTimeout.
		if sends == maxSends || errors.Is(err, os.ErrDeadlineExceeded) {
			return nil, unavailableError(err)
		}
	}
}

// exchange sends an encoded request, reads its responses and closes conn. lastSeen is the time of the agent's last
// message. The error is an *api.Error only if the agent sent it.
func (c *Client) exchange(
	ctx context.Context, conn net.Conn, message []byte,
) (responses []response, lastSeen time.Time, err error) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	idleTimeout := max(c.config.ReconnectTimeout, minIdleTimeout)
	lastSeen = time.Now()
	if err := conn.SetDeadline(lastSeen.Add(idleTimeout)); err != nil {
		return nil, lastSeen, err
	}
	if _, err := conn.Write(message); err != nil {
		return nil, lastSeen, err
	}

	for {
		var resp response
		if err := receive(conn, &resp); err != nil {
			return nil, lastSeen, err
		}
		lastSeen = time.Now()
		if resp.Key != nil || resp.Data != nil {
			responses = append(responses, resp)
		}
		switch {
		case resp.Error != nil:
			return nil, lastSeen, resp.Error
		case resp.Done:
			return responses, lastSeen, nil
		case resp.WantsMessage:
			// The signature needs approvals, so send the data behind the digest for the approvers to review.
			// Ignore a write error. If the agent has stopped waiting and closed the connection, its response can
			// still be read.
			_ = (&sender{conn: conn}).write(attachment{tobesigned.FromContext(ctx)})
		}
		// SetDeadline fails only if the connection is closed, which the next read reports.
		_ = conn.SetDeadline(lastSeen.Add(idleTimeout))
	}
}

// receive reads and decodes one message. It ignores unknown fields, because the agent may be newer than the relay.
func receive(from io.Reader, message any) error {
	body, err := readMessage(from, maxResponse)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, message)
}

// connect returns a connection on which the agent has sent its greeting. It retries until the current outage has
// lasted for timeout.
//
// No request may be sent before the greeting. With socket activation, systemd queues connections while no agent is
// running, so the next agent would execute a request that the relay has already abandoned.
func (c *Client) connect(ctx context.Context, timeout time.Duration) (net.Conn, error) {
	for {
		began := time.Now()
		conn, err := c.handshake(ctx, max(timeout-c.outageDuration(), minGreetingTimeout))
		if err == nil {
			return conn, nil
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}

		c.recordFailure(began, err)
		// A permission error is retried briefly, because the agent sets the mode of its socket just after creating it.
		elapsed := c.outageDuration()
		if elapsed >= timeout || (elapsed >= outageWarningDelay && errors.Is(err, fs.ErrPermission)) {
			return nil, unavailableError(err)
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(redialDelay):
		}
	}
}

var errOlderAgent = errors.New("the running agent is an older release that does not support relays: restart the agent")

// handshake dials the agent, exchanges the marker byte that identifies the relay protocol, and reads the greeting.
// On success it stores the greeting and ends the current outage.
func (c *Client) handshake(ctx context.Context, timeout time.Duration) (_ net.Conn, err error) {
	conn, err := c.config.Dial(ctx)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	defer func() {
		if err != nil {
			conn.Close()
		}
	}()

	first := []byte{marker}
	if err := conn.SetDeadline(time.Now().Add(timeout)); err != nil {
		return nil, err
	}
	if _, err := conn.Write(first); err != nil {
		return nil, err
	}
	if _, err := io.ReadFull(conn, first); err != nil {
		return nil, err
	}
	if first[0] != marker {
		return nil, errOlderAgent
	}
	var g greeting
	if err := receive(conn, &g); err != nil {
		return nil, err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.outage.logged {
		c.config.Log.Info("the agent is responding again")
	}
	c.greeting, c.outage = &g, outage{}
	return conn, nil
}

// recordFailure records that the agent has not responded since the given time. If the outage persists, it logs one
// warning.
func (c *Client) recordFailure(since time.Time, cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if since.Sub(c.outage.last) > outageResetInterval {
		c.outage.since = since
	}
	c.outage.last = time.Now()
	if !c.outage.logged && time.Since(c.outage.since) >= min(outageWarningDelay, c.config.ReconnectTimeout) {
		c.outage.logged = true
		c.config.Log.Warn("the agent is not responding", "error", cause, "hint", noAgentHint)
	}
}

// outageDuration returns how long the current outage has lasted, or 0 if there is none.
func (c *Client) outageDuration() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.outage.last) > outageResetInterval {
		return 0
	}
	return time.Since(c.outage.since)
}

const noAgentHint = "start the agent, and check that this user has permission to open its socket"

func unavailableError(cause error) error {
	return &api.Error{Code: api.CodeUnavailable, Message: fmt.Sprintf("the agent is not responding: %v", cause),
		Hint: noAgentHint}
}
