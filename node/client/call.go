package client

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// maxResponseBytes is the longest answer that is read, in bytes.
const maxResponseBytes = 16 << 20

// Answer says which node answered and how old its state is.
type Answer struct {
	// Node is the ID of the node that answered.
	Node string
	// StateAge is how long ago that node heard from a quorum; -1 if never.
	StateAge time.Duration
	// AuditPending is the response's field of that name: the change is made, but a required audit sink fails.
	AuditPending bool
	// CeremonyState is the State of a response that is an [api.Ceremony], and else empty.
	CeremonyState string
}

// UnreachableError means that no address answered.
type UnreachableError struct {
	// Tries has one error for each address, in the order tried.
	Tries []error
}

func (e *UnreachableError) Error() string {
	texts := make([]string, len(e.Tries))
	for i, err := range e.Tries {
		texts[i] = err.Error()
	}
	return "client: no node answers: " + strings.Join(texts, "; ")
}

func (e *UnreachableError) Unwrap() []error { return e.Tries }

// OutcomeUnknownError means that a change may have been made, or may still be made. Send it
// again with the same ID ([WithRequestID]): it is then made only once.
type OutcomeUnknownError struct {
	// Request is the request ID, 32 hexadecimal digits.
	Request string
	// Err is why the outcome is not known.
	Err error
}

func (e *OutcomeUnknownError) Error() string {
	return "client: the outcome is unknown: " + api.Plain(e.Err.Error())
}
func (e *OutcomeUnknownError) Unwrap() error { return e.Err }

type requestIDKey struct{}

// WithRequestID makes the next change under ctx carry this ID. To repeat a change after an
// unknown outcome, perhaps after a restart, give it the same ID. Use each ID for one change
// only. Without an ID, or with zeros, each change gets a new one.
func WithRequestID(ctx context.Context, id [16]byte) context.Context {
	return context.WithValue(ctx, requestIDKey{}, id)
}

// Do sends a request to the route of this name. request is a value of the type that the route
// takes as its query or body, or nil. response points to the type of the answer, or to a
// []byte where the answer is not JSON, or is nil. A response that is a func(io.Reader) error
// reads an answer of any length, in any time. It is called at most once for each address, and
// its error ends the try.
//
// Addresses are tried in turn until one answers with something other than sealed, no quorum, no cluster
// or unavailable. A request that makes or uses a key also goes to the next node where a node
// says that its device is in trouble or does not support it.
//
// A use of a key changes nothing, so a slow node costs little: the next address is asked as
// well after 150 ms without an answer. If such answers took long lately, for this key or for
// most keys, the client waits twice that time instead, but at most five seconds. If the node
// says that it will take longer, the client waits twice as long as the node says. The first
// answer counts that does not report trouble of one node.
//
// A use that is sent to several nodes counts once against the client's limits, as long as these
// nodes reach each other. After a refusal with [api.CodeLimited] no further node is asked, and
// the client does not wait for the limit: api.Error.RetryAfterSeconds says when to try again.
//
// A node that has not answered is asked for a sign of life after a second, and then every
// five seconds. If none comes within a second, other requests that change nothing are sent to
// the next address too, unless response is a func(io.Reader) error. If none comes within five
// seconds, the client gives up the node. If the node's host acknowledges nothing on a connection for
// five seconds, as after a firewall has forgotten it, the request is sent again on a new one. On
// other systems than Linux, the client notices that only of connections with nothing to send.
//
// If keys, clients, rules, tokens or ceremonies are looked up at a node without a majority, the
// other addresses are asked too, for up to two seconds. Its answer counts only if none of them
// has a majority.
//
// A request that needs approvals waits for them if its [Approval] says so.
//
// The error is an *[api.Error], an *[UnreachableError], an *[SSHAgentError], or that of ctx. Where a
// change may have been made in spite of the error, an *[OutcomeUnknownError] wraps it.
func (c *Client) Do(ctx context.Context, name string, request, response any) (Answer, error) {
	return traced(ctx, name, response, func() (Answer, error) { return c.doUntraced(ctx, name, request, response) })
}

func (c *Client) doUntraced(ctx context.Context, name string, request, response any) (Answer, error) {
	if c.inProcess != nil {
		return c.inProcess(ctx, name, request, response)
	}
	route, ok := c.routes[name]
	if !ok || route.Secrets != nil {
		return Answer{}, fmt.Errorf("client: %s: no such route", name)
	}
	call, err := newCall(ctx, route, request)
	if err != nil {
		return Answer{}, err
	}
	call.approval = cmp.Or(contextApproval(ctx), &c.approval)
	answer, err := c.runUntilApproved(ctx, call, request, response)
	if err != nil && call.id != "" && call.outcomeUnknown.Load() {
		err = &OutcomeUnknownError{Request: call.id, Err: err}
	}
	return answer, err
}

// runRound sends a call to one address after the other, until an answer counts. For again, see round.once.
func (c *Client) runRound(ctx context.Context, call *call, response any, again bool) (Answer, error) {
	roundCtx, cancel := context.WithCancel(ctx)
	r := c.roundFor(ctx, call, response, again)
	decide := sync.OnceValues(func() (Answer, error) { return r.decide(ctx, roundCtx, cancel, response) })
	// A use saves a goroutine: the caller's own asks the first node. If that node is quiet, the goroutine of the timer
	// goes on with the round, and cancels the request. Closing a connection of Config.Dial might hold the caller up.
	if call.usesKey() && c.direct.dial != nil {
		r.prepare(roundCtx, func() { decide() })()
	}
	return decide()
}

// decide takes the outcomes of a round until one counts. Its requests run under asking, which it then cancels.
func (r *round) decide(ctx, roundCtx context.Context, cancel context.CancelFunc, response any) (Answer, error) {
	defer cancel()
	c, call := r.client, r.call
	var refused *api.Error
	var stale *outcome      // the first answer to a look-up that no majority has confirmed
	var nodeFailure outcome // the first answer that reports trouble of one node
	tries := make([]error, len(r.addresses))
	for o, ok := r.next(roundCtx); ok; o, ok = r.next(roundCtx) {
		address, err := r.addresses[o.of], o.err
		if err == nil && r.read == nil && r.only == nil && call.isLookup() && o.answer.StateAge != 0 && (stale != nil || c.seeksMajority()) {
			if stale == nil {
				stale = &o
				defer time.AfterFunc(2*c.probeDelay, cancel).Stop()
			}
			continue
		}
		if err == nil && r.read == nil {
			err = call.parse(o.body, response)
		}
		if err == nil {
			if !r.spread && r.only == nil {
				c.Prefer(address)
			}
			c.took(call, o.took)
			return o.answer, nil
		}
		if ctx.Err() != nil {
			return Answer{}, fmt.Errorf("client: %s: %w", call.route.Name, ctx.Err())
		}
		if errors.As(err, new(*SSHAgentError)) { // the next node would ask the same person again
			if stale != nil {
				break
			}
			return Answer{}, err
		}
		var apiErr *api.Error
		if !errors.As(err, &apiErr) {
			tries[o.of] = withAddress(address, err)
			continue
		}
		switch {
		case r.only != nil:
			return o.answer, apiErr
		case stale != nil: // a node of an earlier build may refuse by a state that is older still
		case apiErr.Code == api.CodeLimited: // a node that was asked earlier may have counted the use, and still do it
			c.Prefer(address)
			r.askNoMore()
			nodeFailure.answer, nodeFailure.err = o.answer, apiErr
		case isRetryable(apiErr.Code), apiErr.NoCluster:
			if refused == nil || refused.NoCluster { // a member's reason tells more
				refused = apiErr
			}
		case isNodeFailure(apiErr.Code) && len(r.waiting) > 0, (call.createsKey() || call.usesKey()) && isDeviceFailure(apiErr.Code):
			if nodeFailure.err == nil {
				nodeFailure.answer, nodeFailure.err = o.answer, apiErr
			}
		default:
			c.Prefer(address)
			return o.answer, apiErr
		}
	}
	if stale != nil {
		c.foundNoMajority(r.addresses[stale.of])
		return stale.answer, call.parse(stale.body, response)
	}
	if nodeFailure.err != nil {
		return nodeFailure.answer, nodeFailure.err
	}
	if r.once && slices.ContainsFunc(tries, endedEarly) {
		return c.runRound(ctx, call, response, true)
	}
	if refused != nil { // a node's reason tells more than the errors of silent nodes
		return Answer{}, refused
	}
	return Answer{}, &UnreachableError{Tries: tries}
}

// withAddress returns the error of one try, with the address in its text.
func withAddress(address string, err error) error {
	if errors.As(err, new(*PinError)) { // its text has the address
		return err
	}
	return fmt.Errorf("%s: %w", address, err)
}

// isRetryable reports whether another node may succeed after this code.
func isRetryable(code api.Code) bool {
	return code.Exit() == api.ExitRetry || code == api.CodeUnavailable
}

// isNodeFailure reports whether a code is about the node and its device rather than about the
// request.
func isNodeFailure(code api.Code) bool {
	switch code {
	case api.CodeDevice, api.CodeInternal, api.CodeNoDKEK, api.CodeTimeout,
		api.CodeWrongPIN, api.CodePINBlocked, api.CodeUnsupported:
		return true
	}
	return false
}

// isDeviceFailure reports whether a code says that the node's own device cannot be used, or does not
// support the request.
func isDeviceFailure(code api.Code) bool {
	switch code {
	case api.CodeDevice, api.CodeNoDKEK, api.CodeWrongPIN, api.CodePINBlocked, api.CodeUnsupported:
		return true
	}
	return false
}

// call is a request that can be sent more than once.
type call struct {
	route      api.Route
	query      string
	body       []byte
	id         string // request ID, hex; empty for a request that changes nothing
	latencyKey string // the route and the key; such calls take about the same time each
	// approval says how approvals are asked for; nil for calls that need none.
	approval *Approval
	// outcomeUnknown is set where a try may have reached a node, and no answer said what became of
	// it.
	outcomeUnknown atomic.Bool
}

// createsKey reports whether the call makes a key. Any node's device may do that, and a request ID
// makes only one key, whichever nodes were asked before.
func (c *call) createsKey() bool {
	return c.route.Name == api.KeyCreate || c.route.Name == api.KeyRotate
}

// usesKey reports whether the call uses a device and changes nothing. Every node can answer such
// a call, and should do so soon. Looking up a key does not count: a node that is cut off
// would answer sooner than one that asks a majority, and know less.
func (c *call) usesKey() bool {
	return c.route.Verb != "" && c.route.Verb != api.VerbList && !c.route.Changes
}

// isLookup reports whether the call asks what there is. A node without a majority may know only a part.
func (c *call) isLookup() bool {
	switch c.route.Name {
	case api.ClientList, api.ClientRemoved, api.TokenList, api.CeremonyList, api.KeyRuleList, api.OperatorChain,
		api.PolicyShow:
		return true
	}
	return c.route.Verb == api.VerbList
}

func newCall(ctx context.Context, route api.Route, request any) (*call, error) {
	c := &call{route: route, latencyKey: route.Name}
	want := route.Request
	if want == nil {
		want = route.Query
	}
	if reflect.TypeOf(request) != reflect.TypeOf(want) && (request != nil || route.Request != nil) {
		return nil, fmt.Errorf("client: %s: the request must be a %T, not a %T", route.Name, want, request)
	}
	if c.usesKey() && request != nil {
		if key := reflect.ValueOf(request).FieldByName("Key"); key.IsValid() {
			c.latencyKey += " " + key.String()
		}
	}
	switch {
	case route.Request != nil:
		body, err := json.Marshal(request)
		if err != nil {
			return nil, fmt.Errorf("client: %s: %w", route.Name, err)
		}
		if len(body) > api.MaxBody {
			return nil, &api.Error{Code: api.CodeTooLarge, Message: fmt.Sprintf("request is longer than %d bytes", api.MaxBody)}
		}
		if hadInvalidUTF8(body) {
			return nil, &api.Error{Code: api.CodeBadRequest, Message: "a text of the request is not UTF-8", Hint: "nothing was sent: write it in UTF-8"}
		}
		c.body = body
	case request != nil:
		c.query = api.EncodeQuery(request).Encode()
	}
	if route.Changes {
		id, given := ctx.Value(requestIDKey{}).([16]byte)
		if !given || id == ([16]byte{}) {
			rand.Read(id[:])
		}
		c.id = hex.EncodeToString(id[:])
	}
	return c, nil
}

// hadInvalidUTF8 reports whether encoding/json has replaced bytes that are not UTF-8. It writes an escape
// only then: U+FFFD in a text stays as it is.
func hadInvalidUTF8(body []byte) bool {
	for {
		at := bytes.Index(body, []byte(`\ufffd`))
		if at < 0 {
			return false
		}
		before := body[:at]
		if (len(before)-len(bytes.TrimRight(before, `\`)))%2 == 0 { // else the text itself has \ufffd in it
			return true
		}
		body = body[at+len(`\ufffd`):]
	}
}
