package client

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"net/url"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/machine"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file sends a call (an encoded API request) to one node. From the outermost layer inwards, tryAddress retries
// after a lost connection, tryOnce builds the HTTP request, send adds its headers, and exchange transmits it.
//
// A change is a call that modifies the cluster's state. Its outcome is unknown if it may have reached the node but no
// response reported the result. A direct connection is one that bypasses http.Transport for speed; see directPool.

// tryAddress sends a call to one address, and reports its progress to hooks. It returns the response body or, if read
// is set, streams the body to read.
//
// If the connection is lost, tryAddress retries up to three times, unless read or hooks.noReconnect is set.
//
// A change whose outcome is unknown is not retried here, unless the connection timed out at the TCP level. Every
// attempt carries the same request ID, by which the cluster recognises a change that it has already applied.
func (c *Client) tryAddress(ctx context.Context, address string, call *call, read func(io.Reader) error,
	hooks requestHooks) (Answer, []byte, error) {
	if read == nil && call.upload == nil { // a stream has no time limit
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.attemptTimeout(call))
		defer cancel()
	}
	for backoff := initialBackoff; ; backoff *= 4 {
		answer, body, err := c.tryOnce(ctx, address, call, read, hooks)
		tcpTimedOut := errors.Is(err, syscall.ETIMEDOUT)
		if tcpTimedOut {
			c.closeIdle() // a firewall that has dropped one connection has probably dropped the others too
		}
		mayRetry := backoff <= maxBackoff && read == nil && !hooks.noReconnect
		mayBeApplied := call.route.Changes && call.outcomeUnknown.Load()
		if !mayRetry || !isConnectionLost(err) || (mayBeApplied && !tcpTimedOut) {
			return answer, body, err
		}
		if hooks.hasAlternative && hooks.probes.seemsHung(err) {
			return answer, body, err // the probe had a new connection, so another new one would time out too
		}
		hooks.repeated = true
		select {
		case <-time.After(mathrand.N(backoff)):
		case <-ctx.Done():
			return answer, body, err
		}
	}
}

// These are the defaults of [Config].Timeout. Each exceeds the time within which a node responds.
const (
	defaultTimeout           = 150 * time.Second
	defaultGenerationTimeout = 390 * time.Second
)

// attemptTimeout returns the time limit for sending call to one address.
func (c *Client) attemptTimeout(call *call) time.Duration {
	if c.config.Timeout == 0 && call.createsKey() {
		return defaultGenerationTimeout
	}
	return c.timeout
}

// The delay before a retry at the same node is random. Its upper bound grows from initialBackoff to maxBackoff.
const (
	initialBackoff = 10 * time.Millisecond
	maxBackoff     = 16 * initialBackoff
)

// isConnectionLost reports whether err means that the connection broke before the response was complete. A retry can
// help, because a node closes connections that exceed its limit, and may accept a new one a moment later.
func isConnectionLost(err error) bool {
	for _, target := range []error{
		io.EOF, io.ErrUnexpectedEOF, syscall.ECONNRESET, syscall.EPIPE, syscall.ETIMEDOUT, net.ErrClosed,
	} {
		if errors.Is(err, target) {
			return true
		}
	}
	// net/http does not export this error.
	return err != nil && strings.HasSuffix(err.Error(), "server closed idle connection")
}

func (c *Client) tryOnce(ctx context.Context, address string, call *call, read func(io.Reader) error,
	hooks requestHooks) (Answer, []byte, error) {
	req, err := http.NewRequestWithContext(ctx, call.route.Method, c.url(address, call), bytes.NewReader(call.body))
	if err != nil {
		return Answer{}, nil, err
	}
	if call.route.Request != nil {
		req.Header.Set("Content-Type", api.TypeJSON)
	}
	if call.upload != nil {
		stop := call.streamUpload(req)
		defer stop()
	}
	return c.send(req, call, read, hooks)
}

func (c *Client) url(address string, call *call) string {
	target := "https://" + address + call.route.Path
	if c.socket != "" {
		target = "http://localhost" + call.route.Path
	}
	if call.query != "" {
		target += "?" + call.query
	}
	return target
}

// userAgent identifies this client. It must differ from Go's default, for which nodes of release 0.8.0 skip the check
// for revived tokens.
const userAgent = "keycustodian/0.6"

// send adds the call's headers to req and sends it.
//
// Once there is a connection, the request may reach the node, so a failure from then on sets call.outcomeUnknown. The
// exception is an error response other than a timeout, which shows that the node rejected the request.
func (c *Client) send(req *http.Request, call *call, read func(io.Reader) error,
	hooks requestHooks) (Answer, []byte, error) {
	req.Header.Set("User-Agent", userAgent)
	if call.id != "" {
		req.Header.Set(api.HeaderRequest, call.id)
	}
	call.approval.setHeaders(req.Header)
	if call.usesKey() && c.mayTakeLong(call) {
		req.Header.Set(api.HeaderInterim, "1") // request 1xx responses with a time estimate
	}
	if call.usesKey() && hooks.repeated {
		req.Header.Set(api.HeaderRepeated, "1") // count the operation only once against the client's limits
	}
	if call.route.Name == api.ClusterBackup && req.Context().Value(willConfirmKey{}) != nil {
		req.Header.Set(api.HeaderWillConfirm, "1") // see WithBackupConfirmation
	}
	if call.route.Name == api.ClusterBackupConfirm || call.route.Name == api.ClusterBackupCheck {
		req.Header.Set(api.HeaderMachine, machine.Hash(machine.ID()))
	}

	connected := false
	hooks.connected = func() { connected = true }
	answer, body, err := c.exchange(req, call, read, hooks)
	var apiErr *api.Error
	definitelyRejected := errors.As(err, &apiErr) && apiErr.Code != api.CodeTimeout
	if err != nil && connected && !definitelyRejected {
		call.outcomeUnknown.Store(true)
	}
	return answer, body, err
}

// sendByTransport sends req through the client's http.Client rather than on a direct connection.
func (c *Client) sendByTransport(ctx context.Context, req *http.Request, hooks requestHooks) (*http.Response, error) {
	resp, err := c.http.Do(req.WithContext(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { hooks.connected() },
		Got1xxResponse: func(_ int, head textproto.MIMEHeader) error {
			hooks.handleInterim(http.Header(head))
			return nil
		},
	})))
	if urlErr, ok := errors.AsType[*url.Error](err); ok { // unwrap it, since its text repeats the address and route
		err = urlErr.Err
	}
	return resp, err
}

func readBody(resp *http.Response) ([]byte, error) {
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes+1))
	if err == nil && len(body) > maxResponseBytes {
		err = fmt.Errorf("client: response is longer than %d bytes", maxResponseBytes)
	}
	return body, err
}

// exchange performs one HTTP request, on a direct connection if possible, and aborts it if the node stops responding to
// liveness probes. It converts an error status to an *api.Error. The response may trigger a refresh of the client's
// list of cluster members.
func (c *Client) exchange(req *http.Request, call *call, read func(io.Reader) error,
	hooks requestHooks) (Answer, []byte, error) {
	ctx, stopProbes := c.whileAlive(req, call, hooks)
	defer stopProbes()
	var resp *http.Response
	var body []byte
	var err error
	smallKeyOperation := call.usesKey() && read == nil && len(call.body) <= maxDirectBody
	if ctx.Err() == nil && c.direct.enabled() && smallKeyOperation {
		resp, body, err = c.direct.do(ctx, req, hooks)
	}
	if resp == nil && err == nil { // no direct connection was tried, or none was idle
		resp, err = c.sendByTransport(ctx, req, hooks)
	}
	if err != nil {
		if cause, ok := context.Cause(ctx).(*unresponsiveError); ok {
			err = cause
		}
		return Answer{}, nil, err
	}
	defer resp.Body.Close()

	answer := Answer{Node: resp.Header.Get(api.HeaderNode), StateAge: parseStateAge(resp.Header)}
	if hooks.serverKey != nil && resp.TLS != nil {
		*hooks.serverKey = sha256.Sum256(resp.TLS.PeerCertificates[0].RawSubjectPublicKeyInfo)
	}
	if resp.Header.Get(api.HeaderNotPassedOn) != "" && hooks.notForwarded != nil {
		hooks.notForwarded() // the node had to queue a key operation that it could not forward to another node
	}
	c.refreshIfDue(call, resp, answer.StateAge)

	if read != nil && resp.StatusCode/100 == 2 {
		return answer, nil, read(resp.Body)
	}
	if body == nil { // a direct connection has already read the body
		if body, err = readBody(resp); err != nil {
			return Answer{}, nil, err
		}
	}
	// A node that is not ready responds to the readiness check with status 503 and a regular body.
	notReady := call.route.Name == api.HealthReady && resp.StatusCode == http.StatusServiceUnavailable
	if resp.StatusCode/100 != 2 && !notReady {
		return answer, nil, parseError(resp.StatusCode, body)
	}
	return answer, body, nil
}

// parseStateAge returns the time since the node's last contact with a quorum, or -1 if header has no valid value.
func parseStateAge(header http.Header) time.Duration {
	seconds, err := strconv.ParseFloat(header.Get(api.HeaderStateAge), 64)
	if err == nil && seconds >= 0 && seconds < 1e9 { // the upper bound prevents an overflow
		return time.Duration(seconds * float64(time.Second))
	}
	return -1
}

// parse decodes body into response. If that fails, it marks the outcome of the call as unknown.
func (c *call) parse(body []byte, response any) error {
	err := parseResponse(body, response)
	if err != nil {
		c.outcomeUnknown.Store(true)
	}
	return err
}

func parseResponse(body []byte, response any) error {
	switch r := response.(type) {
	case nil:
		return nil
	case *[]byte:
		*r = body
		return nil
	}
	if err := json.Unmarshal(body, response); err != nil {
		return fmt.Errorf("client: invalid response: cannot decode the node's response: %w", err)
	}
	return nil
}

// parseError decodes the body of an error response. A body in another format, such as a proxy might send, results
// in api.CodeInternal.
func parseError(status int, body []byte) error {
	apiErr := &api.Error{}
	if json.Unmarshal(body, apiErr) != nil || apiErr.Code == "" {
		return &api.Error{Code: api.CodeInternal,
			Message: fmt.Sprintf("the server returned HTTP %d %s without a recognisable error message",
				status, http.StatusText(status))}
	}
	return apiErr
}
