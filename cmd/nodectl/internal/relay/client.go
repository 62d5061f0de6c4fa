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
	// startPatience multiplies the patience for a program's first look at the token. A server ends if that fails.
	startPatience = 6

	dialAgain  = 20 * time.Millisecond  // the pause between two tries
	briefly    = 250 * time.Millisecond // how long a try waits for the greeting when the patience is used up
	warnAfter  = 2 * time.Second        // an absence that long is logged
	sameOutage = 10 * time.Second       // failures that are further apart are not the same absence
	minSilence = 5 * heartbeat          // an agent that is silent during a call gets at least this long
	maxSends   = 10                     // of one request, in case that it is what ends the agent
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

	mu       sync.Mutex
	greeting *greeting // the last one
	away     absence
	kept     map[listID][]answer // the last answers to lists
}

// absence is a time in which all tries to reach the agent have failed.
type absence struct {
	since, last time.Time
	logged      bool
}

// New returns a client. It does not connect yet.
func New(config Config) *Client {
	config.Program = shorten(config.Program, maxName)
	return &Client{config: config, kept: map[listID][]answer{}}
}

// ask sends a request until it is answered, and returns the messages of the answer.
func (c *Client) ask(ctx context.Context, r request, patience time.Duration) ([]answer, error) {
	r.Version, r.Program, r.PID = version, c.config.Program, c.config.PID
	message, err := encode(r, maxRequest)
	if err != nil {
		return nil, &api.Error{Code: api.CodeTooLarge, Message: err.Error()}
	}
	for sends := 1; ; sends++ {
		conn, err := c.connect(ctx, patience)
		if err != nil {
			return nil, err
		}
		answers, heard, err := c.exchange(ctx, conn, message)
		switch said := (*api.Error)(nil); {
		case err == nil || errors.As(err, &said):
			return answers, err
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case !methods[r.Method].repeatable:
			return nil, &api.Error{Code: api.CodeTimeout, Message: "the agent did not answer, and may have done the request: " + err.Error(),
				Hint: "look whether it was done, and try again"}
		}
		if c.missed(heard, err); sends == maxSends || errors.Is(err, os.ErrDeadlineExceeded) {
			return nil, noAgent(err)
		}
	}
}

// exchange sends a request, reads its answer and closes the connection. heard is when the agent last sent
// something. Only a refusal of the agent is an *api.Error.
func (c *Client) exchange(ctx context.Context, conn net.Conn, message []byte) (answers []answer, heard time.Time, err error) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	silence := max(c.config.ReconnectTimeout, minSilence)
	heard = time.Now()
	if err = conn.SetDeadline(heard.Add(silence)); err == nil {
		_, err = conn.Write(message)
	}
	for err == nil {
		var a answer
		if err = receive(conn, &a); err != nil {
			break
		}
		heard = time.Now()
		if a.Key != nil || a.Data != nil {
			answers = append(answers, a)
		}
		switch {
		case a.Error != nil:
			return nil, heard, a.Error
		case a.Done:
			return answers, heard, nil
		case a.WantsMessage:
			// If the agent has stopped waiting and closed the connection, its answer is still there to be read.
			_ = (&sender{conn: conn}).write(attachment{tobesigned.FromContext(ctx)})
		}
		_ = conn.SetDeadline(heard.Add(silence)) // fails only if the connection is closed, which the next read tells
	}
	return nil, heard, err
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
func (c *Client) connect(ctx context.Context, patience time.Duration) (net.Conn, error) {
	for {
		began := time.Now()
		conn, err := c.greet(ctx, max(patience-c.awayFor(), briefly))
		if err == nil {
			return conn, nil
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		c.missed(began, err)
		// An agent sets the mode of its socket just after it has opened it.
		if away := c.awayFor(); away >= patience || away >= warnAfter && errors.Is(err, fs.ErrPermission) {
			return nil, noAgent(err)
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(dialAgain):
		}
	}
}

var errOlderAgent = errors.New("the agent is of an older release, which knows no relays: restart it")

func (c *Client) greet(ctx context.Context, limit time.Duration) (_ net.Conn, err error) {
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
	if err := conn.SetDeadline(time.Now().Add(limit)); err != nil {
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
	if c.away.logged {
		c.config.Log.Info("the agent answers again")
	}
	c.greeting, c.away = &g, absence{}
	return conn, nil
}

// missed notes that the agent has not answered since a time.
func (c *Client) missed(since time.Time, cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if since.Sub(c.away.last) > sameOutage {
		c.away.since = since
	}
	c.away.last = time.Now()
	if !c.away.logged && time.Since(c.away.since) >= min(warnAfter, c.config.ReconnectTimeout) {
		c.away.logged = true
		c.config.Log.Warn("the agent does not answer", "error", cause, "hint", noAgentHint)
	}
}

// awayFor returns how long the present absence has lasted, or 0.
func (c *Client) awayFor() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.away.last) > sameOutage {
		return 0
	}
	return time.Since(c.away.since)
}

const noAgentHint = "start the agent, and let this user open its socket"

func noAgent(cause error) error {
	return &api.Error{Code: api.CodeUnavailable, Message: fmt.Sprintf("the agent does not answer: %v", cause), Hint: noAgentHint}
}
