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
	// DefaultReconnectTimeout is enough for a restart of the agent.
	DefaultReconnectTimeout = 5 * time.Second
	// startupTimeoutFactor multiplies the patience for a program's first look at the token. A server ends if that fails.
	startupTimeoutFactor = 6

	redialDelay         = 20 * time.Millisecond  // the pause between two tries
	minGreetingTimeout  = 250 * time.Millisecond // how long a try waits for the greeting when the patience is used up
	outageWarningDelay  = 2 * time.Second        // an absence that long is logged
	outageResetInterval = 10 * time.Second       // failures that are further apart are not the same absence
	minIdleTimeout      = 5 * heartbeatInterval  // an agent that is silent during a call gets at least this long
	maxSends            = 10                     // of one request, in case that it is what ends the agent
)

// Config says how a relay reaches its agent.
type Config struct {
	Dial func(context.Context) (net.Conn, error)
	// ReconnectTimeout is how long the agent may be away before calls fail. It is counted from the first call that
	// misses the agent. Later calls fail quickly, because each of them blocks a whole worker of nginx.
	ReconnectTimeout time.Duration
	// Program and PID name the program in the agent's log.
	Program string
	PID     int
	Log     *slog.Logger
}

// Client is the relay's side: an agent.Custodian with the keys of an agent. It waits for an agent that is
// away, and repeats a call that got no answer, unless that call changes something.
type Client struct {
	config Config

	mu        sync.Mutex
	greeting  *greeting // the last one
	outage    outage
	listCache map[listID][]response // the last answers to lists
}

// outage is a time in which all tries to reach the agent have failed.
type outage struct {
	since, last time.Time
	logged      bool
}

// New returns a client. It does not connect yet.
func New(config Config) *Client {
	config.Program = truncate(config.Program, maxName)
	return &Client{config: config, listCache: map[listID][]response{}}
}

// roundTrip sends a request until it is answered, and returns the messages of the answer.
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
			return nil, &api.Error{Code: api.CodeTimeout, Message: "the agent did not answer, and may have done the request: " + err.Error(),
				Hint: "look whether it was done, and try again"}
		}
		if c.recordFailure(lastSeen, err); sends == maxSends || errors.Is(err, os.ErrDeadlineExceeded) {
			return nil, unavailableError(err)
		}
	}
}

// exchange sends a request, reads its answer and closes the connection. heard is when the agent last sent
// something. Only a refusal of the agent is an *api.Error.
func (c *Client) exchange(ctx context.Context, conn net.Conn, message []byte) (responses []response, lastSeen time.Time, err error) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	idleTimeout := max(c.config.ReconnectTimeout, minIdleTimeout)
	lastSeen = time.Now()
	if err = conn.SetDeadline(lastSeen.Add(idleTimeout)); err == nil {
		_, err = conn.Write(message)
	}
	for err == nil {
		var resp response
		if err = receive(conn, &resp); err != nil {
			break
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
			// If the agent has stopped waiting and closed the connection, its answer is still there to be read.
			_ = (&sender{conn: conn}).write(attachment{tobesigned.FromContext(ctx)})
		}
		_ = conn.SetDeadline(lastSeen.Add(idleTimeout)) // fails only if the connection is closed, which the next read tells
	}
	return nil, lastSeen, err
}

// receive ignores fields that it does not know, because the agent may be newer.
func receive(from io.Reader, message any) error {
	body, err := readMessage(from, maxAnswer)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, message)
}

// connect returns a connection on which an agent has greeted. No request is sent before that: a socket of
// systemd accepts connections without an agent, and the next agent would do a request that has been given up.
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
		// An agent sets the mode of its socket just after it has opened it.
		if elapsed := c.outageDuration(); elapsed >= timeout || elapsed >= outageWarningDelay && errors.Is(err, fs.ErrPermission) {
			return nil, unavailableError(err)
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(redialDelay):
		}
	}
}

var errOlderAgent = errors.New("the agent is of an older release, which knows no relays: restart it")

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
		c.config.Log.Info("the agent answers again")
	}
	c.greeting, c.outage = &g, outage{}
	return conn, nil
}

// recordFailure notes that the agent has not answered since a time.
func (c *Client) recordFailure(since time.Time, cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if since.Sub(c.outage.last) > outageResetInterval {
		c.outage.since = since
	}
	c.outage.last = time.Now()
	if !c.outage.logged && time.Since(c.outage.since) >= min(outageWarningDelay, c.config.ReconnectTimeout) {
		c.outage.logged = true
		c.config.Log.Warn("the agent does not answer", "error", cause, "hint", noAgentHint)
	}
}

// outageDuration returns how long the present absence has lasted, or 0.
func (c *Client) outageDuration() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.outage.last) > outageResetInterval {
		return 0
	}
	return time.Since(c.outage.since)
}

const noAgentHint = "start the agent, and let this user open its socket"

func unavailableError(cause error) error {
	return &api.Error{Code: api.CodeUnavailable, Message: fmt.Sprintf("the agent does not answer: %v", cause), Hint: noAgentHint}
}
