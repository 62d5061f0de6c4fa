package client

import (
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

const (
	// keepOpen is the pause between the requests that keep a link open. A node closes a connection after
	// two minutes without one.
	keepOpen = 45 * time.Second
	// refusalCounts is how long no link is made after the agent gave no signature, so that a person who
	// has refused is not asked again for each node and each request.
	refusalCounts = 10 * time.Second
	// formerHandshake is how long a node up to 0.2.0 waits for a handshake.
	formerHandshake = 2 * time.Second
)

// links are the connections of a key in ssh-agent, one for each address. They speak HTTP/2, so that
// requests at the same time need no further handshake. A node checks the caller's rights at each request.
type links struct {
	key    *SSHAgentKey
	making singleflight.Group // by address
	// turn lets one handshake run at a time, so that no node's timeout runs during the touch for another node.
	turn      chan struct{}
	refusal   error // guarded by turn
	refusedAt time.Time

	mu   sync.Mutex
	open map[string]*link
}

type link struct {
	*http.ClientConn
	conn   net.Conn
	server Fingerprint
}

// to returns the open link to an address, or nil.
func (l *links) to(address string) *link {
	l.mu.Lock()
	defer l.mu.Unlock()
	if to := l.open[address]; to != nil && to.Err() == nil {
		return to
	}
	return nil
}

// openFirst moves the addresses to the front that need no signature.
func (l *links) openFirst(addresses []string) []string {
	open := slices.DeleteFunc(slices.Clone(addresses), func(address string) bool { return l.to(address) == nil })
	return append(open, slices.DeleteFunc(addresses, func(address string) bool { return slices.Contains(open, address) })...)
}

// linked is the transport of one client whose key has links.
type linked struct {
	*links
	dialer    dialer // with the pins of that client, and without a certificate
	own       tls.Certificate
	alivePath string
}

// RoundTrip implements http.RoundTripper.
func (l *linked) RoundTrip(req *http.Request) (*http.Response, error) {
	to, err := l.await(req.Context(), req.URL.Host)
	if err != nil {
		return nil, err
	}
	if trace := httptrace.ContextClientTrace(req.Context()); trace != nil && trace.GotConn != nil {
		trace.GotConn(httptrace.GotConnInfo{Conn: to.conn})
	}
	answer, err := to.RoundTrip(req)
	if err != nil && req.Context().Err() == nil && to.Available() == 0 && to.InFlight() == 0 {
		to.Close() // the node has announced its end
	}
	return answer, err
}

// await returns a link to a server that this client has pinned. A link is finished even if ctx ends,
// so that no touch is in vain.
func (l *linked) await(ctx context.Context, address string) (*link, error) {
	if to := l.to(address); to != nil && l.dialer.pinned(to.server) {
		return to, nil
	}
	defer approvalwait.PauseTimeouts(ctx)() // a person may have to touch the key
	made := l.making.DoChan(address, func() (any, error) {
		if to := l.to(address); to != nil && l.dialer.pinned(to.server) {
			return to, nil
		}
		return l.make(address)
	})
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case result := <-made:
		if result.Err != nil {
			return nil, result.Err
		}
		to := result.Val.(*link)
		if !l.dialer.pinned(to.server) { // another client has made it
			return nil, &PinError{Address: address, Fingerprint: to.server}
		}
		return to, nil
	}
}

func (l *linked) make(address string) (*link, error) {
	// A handshake without the key comes first, so that a node that is down never has the turn.
	trial, err := l.dialer.dial(l.key.life, "", address)
	if err != nil {
		return nil, err
	}
	name := trial.(*tls.Conn).ConnectionState().ServerName
	trial.Close()
	l.turn <- struct{}{}
	defer func() { <-l.turn }()
	if l.refusal != nil && time.Since(l.refusedAt) < refusalCounts {
		return nil, l.refusal
	}
	to, err := l.handshake(address, name)
	if errors.Is(err, errSignedLate) { // the agent may have the PIN now, or the card remember the touch
		to, err = l.handshake(address, name)
	}
	if errors.As(err, new(*SSHAgentError)) {
		l.refusal, l.refusedAt = err, time.Now()
	}
	if err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if former := l.open[address]; former != nil {
		former.Close()
	}
	l.open[address] = to
	go l.keep(to, address)
	return to, nil
}

var errSignedLate = errors.New("the node did not wait for it")

// handshake costs one signature. It returns when the node has answered a request: in TLS 1.3 a client
// cannot tell earlier that the node has given up, and a change would then have an unknown outcome.
func (l *linked) handshake(address, name string) (*link, error) {
	ctx, cancel := approvalwait.WithTimeout(l.key.life, dialTimeout)
	defer cancel()
	key := &handshakeKey{SSHAgentKey: l.key, pause: func() func() { return approvalwait.PauseTimeouts(ctx) }}
	own, d := l.own, l.dialer
	own.PrivateKey = key
	d.clientCerts, d.http2 = []tls.Certificate{own}, true
	conn, err := d.dialTLS(ctx, address, name)
	var to *link
	if err == nil {
		to, err = l.begin(ctx, conn.(*tls.Conn), address)
	}
	switch {
	case key.err != nil: // crypto/tls keeps only its text
		return nil, key.err
	case err != nil && key.took >= formerHandshake:
		return nil, &SSHAgentError{fmt.Errorf("the signature took %s, and %w", words.Duration(key.took.Round(time.Second)), errSignedLate),
			"nodes up to 0.2.0 wait two seconds: touch the key at once, or upgrade them"}
	}
	return to, err
}

func (l *linked) begin(ctx context.Context, conn *tls.Conn, address string) (*link, error) {
	transport := &http.Transport{ForceAttemptHTTP2: true, DialTLSContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
	speaking, err := transport.NewClientConn(ctx, "https", address)
	if err != nil {
		conn.Close()
		return nil, err
	}
	to := &link{speaking, conn, sha256.Sum256(conn.ConnectionState().PeerCertificates[0].RawSubjectPublicKeyInfo)}
	if err := l.ping(ctx, to, address); err != nil {
		to.Close()
		return nil, err
	}
	return to, nil
}

func (l *linked) ping(ctx context.Context, to *link, address string) error {
	question, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+address+l.alivePath, nil)
	if err != nil {
		return err
	}
	answer, err := to.RoundTrip(question)
	if err != nil {
		return err
	}
	io.Copy(io.Discard, io.LimitReader(answer.Body, maxResponseBytes))
	return answer.Body.Close()
}

// keep keeps a link open until the key is closed or the node fails.
func (l *linked) keep(to *link, address string) {
	defer to.Close()
	for {
		select {
		case <-l.key.life.Done():
			return
		case <-time.After(keepOpen):
		}
		ctx, cancel := context.WithTimeout(l.key.life, keepOpen)
		err := l.ping(ctx, to, address)
		cancel()
		if err != nil {
			return
		}
	}
}

// handshakeKey stops the timeout of a handshake while it signs, and records the outcome.
type handshakeKey struct {
	*SSHAgentKey
	pause func() (resume func())
	took  time.Duration
	err   error
}

// SignMessage implements crypto.MessageSigner.
func (k *handshakeKey) SignMessage(random io.Reader, message []byte, options crypto.SignerOpts) (signature []byte, _ error) {
	defer k.pause()()
	began := time.Now()
	signature, k.err = k.SSHAgentKey.SignMessage(random, message, options)
	k.took = time.Since(began)
	return signature, k.err
}
