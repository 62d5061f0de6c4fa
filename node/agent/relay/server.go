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
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// ioTimeout is how long a relay may take to send its request or to read a message.
const ioTimeout = 30 * time.Second

// Server is the agent's side of the protocol. It executes the requests of relays on a custodian.
//
// A relay is a process that holds a program's PKCS #11 sessions, so that they survive a restart of the agent. It opens
// one connection for each request. Both sides first send a marker byte that identifies the protocol. The agent then
// sends a greeting, reads the request, and sends heartbeats and results until its final response.
type Server struct {
	Custodian  custodian.Custodian
	Cluster    func() string // returns the ID from which the token's serial number is derived
	Prefix     string        // restricts relays to the keys whose names begin with this prefix
	DenyDelete bool          // prevents relays from deleting keys
	// Certificates returns the DER-encoded certificates that the PKCS #11 token exposes.
	Certificates func() [][]byte
	// Report is called when a relay reports that it rejected a call from the program p.
	Report func(p custodian.Program, key, text string)
}

// Detect peeks at the first byte of conn and reports whether the peer is a relay. The caller must use the returned
// connection, on which that byte is still unread.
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

// Serve handles the single request on a relay's connection. The caller must close conn. peer identifies the relay
// process as reported by the kernel. If cancellation of ctx interrupts the request, Serve sends no final response,
// so that the relay can retry with the next agent.
func (s *Server) Serve(ctx context.Context, conn net.Conn, peer custodian.Program) error {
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
		defer cancel() // if the relay disconnects, cancel its call, which may be waiting for approvals
		out.sendHeartbeats(ctx)
	})

	r, err := parseRequest(body)
	if err == nil {
		if r.PID != 0 { // attribute the call to the program instead of its relay
			peer.Name, peer.PID = api.OneLine(r.Program), r.PID
		}
		// If a signature needs approvals, the custodian obtains the message for the approvers through ctx.
		ctx := tobesigned.WithSource(ctx, sync.OnceValue(out.requestAttachment))
		err = s.dispatch(custodian.WithProgram(ctx, peer), &call{request: r, program: peer, send: out.send})
	}
	if err != nil && (ctx.Err() != nil || errors.Is(err, context.Canceled)) {
		return nil
	}
	return out.send(response{Done: true, Error: toAPIError(err)})
}

// handshake exchanges the marker byte, sends the greeting and returns the body of the request.
func (s *Server) handshake(conn net.Conn) ([]byte, error) {
	hello, err := encode(greeting{Version: version, Cluster: s.Cluster(), Prefix: s.Prefix}, maxResponse)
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

// toAPIError returns the *api.Error that err wraps, or nil if err is nil. Any other error, such as a failure to reach
// the cluster, is given the code api.CodeUnavailable.
func toAPIError(err error) *api.Error {
	var apiErr *api.Error
	if err == nil || errors.As(err, &apiErr) {
		return apiErr
	}
	return &api.Error{Code: api.CodeUnavailable, Message: api.Plain(hints.Explain(err))}
}

// sender serialises writes to a connection, because responses and heartbeats are sent from different goroutines.
type sender struct {
	mu   sync.Mutex
	conn net.Conn
}

func (s *sender) send(r response) error { return s.write(r) }

// requestAttachment asks the relay for the message whose digest is being signed, and returns nil if it receives none.
// It is called only when the signature still needs approvals.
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
	message, err := encode(v, maxResponse)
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

// sendHeartbeats sends heartbeats until ctx is cancelled or a write fails.
func (s *sender) sendHeartbeats(ctx context.Context) {
	ticker := time.NewTicker(heartbeatInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			if err := s.send(response{}); err != nil {
				return
			}
		}
	}
}
