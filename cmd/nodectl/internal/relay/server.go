package relay

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// ioTimeout is how long a relay may take to send its request, or to take a message.
const ioTimeout = 30 * time.Second

// Server is the agent's side.
type Server struct {
	Custodian  agent.Custodian
	Cluster    func() string // returns the ID from which the token's serial number is derived
	Prefix     string        // relays see, use and make only keys whose names begin with it
	DenyDelete bool          // relays delete no key
	// Certificates returns those that the token has, as DER.
	Certificates func() [][]byte
	// Report is told of a call of a program that its relay has refused.
	Report func(p agent.Program, key, text string)
}

// Detect waits for the first byte of a connection, and reports whether a relay has sent it. The
// returned connection has that byte still to be read.
func Detect(conn net.Conn) (_ net.Conn, isRelay bool, err error) {
	buffered := bufio.NewReader(conn)
	first, err := buffered.Peek(1)
	if err != nil {
		return nil, false, err
	}
	return bufferedConn{conn, buffered}, first[0] == marker, nil
}

type bufferedConn struct {
	net.Conn
	buffered *bufio.Reader
}

func (c bufferedConn) Read(b []byte) (int, error) { return c.buffered.Read(b) }

// Serve answers the one request of a relay's connection, which the caller closes. peer is the relay,
// as the kernel knows it. If ctx ends first there is no answer, so that the relay asks the next agent.
func (s *Server) Serve(ctx context.Context, conn net.Conn, peer agent.Program) error {
	body, err := s.handshake(conn)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	var heartbeats sync.WaitGroup
	defer heartbeats.Wait()
	defer cancel()
	out := &sender{conn: conn}
	heartbeats.Go(func() {
		defer cancel() // a relay that has gone ends its call, which may be waiting for approvals
		out.sendHeartbeats(ctx)
	})
	r, err := parseRequest(body)
	if err == nil {
		if r.PID != 0 {
			peer.Name, peer.PID = api.OneLine(r.Program), r.PID
		}
		ctx := tobesigned.WithSource(ctx, sync.OnceValue(out.requestAttachment))
		err = s.dispatch(agent.WithProgram(ctx, peer), &call{request: r, program: peer, send: out.send})
	}
	if err != nil && (ctx.Err() != nil || errors.Is(err, context.Canceled)) {
		return nil
	}
	return out.send(response{Done: true, Error: toAPIError(err)})
}

// handshake exchanges the first bytes, and returns the request.
func (s *Server) handshake(conn net.Conn) ([]byte, error) {
	hello, err := encode(greeting{Version: version, Cluster: s.Cluster(), Prefix: s.Prefix}, maxAnswer)
	if err != nil {
		return nil, err
	}
	if err := conn.SetDeadline(time.Now().Add(ioTimeout)); err != nil {
		return nil, err
	}
	if _, err := io.ReadFull(conn, make([]byte, 1)); err != nil {
		return nil, err
	}
	if _, err := conn.Write(append([]byte{marker}, hello...)); err != nil {
		return nil, io.EOF // the relay gave up while its connection waited for this agent to start
	}
	return readMessage(conn, maxRequest)
}

// toAPIError returns the cluster's own error. Any other one, such as that no node answers, gets the code
// "unavailable".
func toAPIError(err error) *api.Error {
	var apiErr *api.Error
	if err == nil || errors.As(err, &apiErr) {
		return apiErr
	}
	return &api.Error{Code: api.CodeUnavailable, Message: api.Plain(err.Error())}
}

// sender writes the messages of a call, and heartbeats between them.
type sender struct {
	mu   sync.Mutex
	conn net.Conn
}

func (s *sender) send(r response) error { return s.write(r) }

// requestAttachment gets the bytes to be signed from the relay. That happens only when approvals are missing.
func (s *sender) requestAttachment() []byte {
	var a attachment
	if s.send(response{WantsMessage: true}) != nil || s.conn.SetReadDeadline(time.Now().Add(attachmentTimeout)) != nil {
		return nil
	}
	if body, err := readMessage(s.conn, maxRequest); err != nil || json.Unmarshal(body, &a) != nil {
		return nil
	}
	return a.Message
}

func (s *sender) write(v any) error {
	message, err := encode(v, maxAnswer)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.conn.SetWriteDeadline(time.Now().Add(ioTimeout)); err != nil {
		return err
	}
	_, err = s.conn.Write(message)
	return err
}

// sendHeartbeats sends heartbeats until ctx ends or the relay has gone.
func (s *sender) sendHeartbeats(ctx context.Context) {
	ticker := time.NewTicker(heartbeatInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			if s.send(response{}) != nil {
				return
			}
		}
	}
}
