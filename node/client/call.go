package client

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// maxResponseBytes limits the size of a response body that the client reads into memory.
const maxResponseBytes = 16 << 20

// Answer is the metadata of a response, such as which node sent it and how stale that node's state may be.
type Answer struct {
	// Node is the ID of the node that responded.
	Node string
	// StateAge is the time since that node's last contact with a quorum, or -1 if there has been none.
	StateAge time.Duration
	// AuditPending is copied from the response. It means that the change was applied, but that a required
	// audit sink is failing.
	AuditPending bool
	// CeremonyState is the State of a response that is an [api.Ceremony]. It is empty for other responses.
	CeremonyState string
}

// UnreachableError means that no address returned a usable response.
type UnreachableError struct {
	// Tries has one error for each address, in the order tried.
	Tries []error
}

func (e *UnreachableError) Error() string {
	texts := make([]string, len(e.Tries))
	for i, err := range e.Tries {
		texts[i] = err.Error()
	}
	return "client: no node responded: " + strings.Join(texts, "; ")
}

func (e *UnreachableError) Unwrap() []error { return e.Tries }

// OutcomeUnknownError means that a change may have been applied, or may still be applied. Retry it with
// the same request ID (see [WithRequestID]), so that it is applied only once.
type OutcomeUnknownError struct {
	// Request is the request ID, 32 hexadecimal digits.
	Request string
	// Err is why the outcome is not known.
	Err error
}

func (e *OutcomeUnknownError) Error() string {
	return "client: the request may or may not have taken effect: " + api.Plain(e.Err.Error())
}
func (e *OutcomeUnknownError) Unwrap() error { return e.Err }

type requestIDKey struct{}

// WithRequestID returns a context that sets the request ID, or idempotency key, of a change. To retry a
// change after an unknown outcome, even after a restart, pass the same ID. Use each ID, and therefore the
// returned context, for one change only. If no ID is set, or it is all zeros, each change gets a random one.
func WithRequestID(ctx context.Context, id [16]byte) context.Context {
	return context.WithValue(ctx, requestIDKey{}, id)
}

// RequestIDOf returns the ID that [WithRequestID] has stored in ctx, or zeros.
func RequestIDOf(ctx context.Context) [16]byte {
	id, _ := ctx.Value(requestIDKey{}).([16]byte)
	return id
}

// Do sends a request to the named route of package api. request is a value of the route's query or body
// type, and may be nil if the route has no body. response is one of:
//
//   - a pointer to the route's response type;
//   - a *[]byte, for a response that is not JSON;
//   - nil, to discard the response;
//   - a func(io.Reader) error, to stream the response without a limit on its size or duration. The function
//     is called at most once for each address, and an error from it fails that attempt.
//
// A request that needs approvals waits for them if [Approval].Wait is set.
//
// # Failover
//
// Do tries the addresses in turn. It moves on if a node cannot be reached, is sealed or unavailable, has no
// quorum, or is in no cluster. A request that creates or uses a key also moves on if the node's device has
// failed or does not support the request.
//
// If a node without a quorum responds to a lookup of keys, clients, rules, tokens or ceremonies, Do tries the
// other addresses for up to two seconds. It returns the possibly stale response if it finds no node with a
// quorum, and then omits this search for ten seconds.
//
// # Slow nodes
//
// A key operation, such as signing, changes no state, so Do hedges it: after 150 ms without a response, it
// also sends the request to the next address. If recent responses were slow, for this key or for most keys,
// the delay is twice their latency, but at most five seconds. If the node announces that it needs longer, the
// delay is twice the announced time. Do returns the first response that does not report a failure of one node.
//
// An operation that is sent to several nodes counts once against the client's limits, as long as those nodes
// can reach each other. After a rejection with [api.CodeLimited], Do tries no further node and does not wait
// for the limit to reset. api.Error.RetryAfterSeconds specifies when to retry.
//
// If a node has not responded after a second, or half a second for a lookup, Do sends it a liveness probe, and
// repeats that every two seconds. If a probe takes more than a second, any read-only request is also sent to the
// next address, unless its response is streamed. If a probe takes more than five seconds, Do gives up on the node.
//
// For the next minute, requests try a node last if it left both a request and a probe unanswered. The same applies
// if ctx ends after the node has shown no sign of life for at least 150 ms.
//
// If the node's host acknowledges nothing on a connection for five seconds, for example because a firewall has
// dropped the connection, Do resends the request on a new one. On systems other than Linux, it detects this only
// for connections that have nothing to send.
//
// # Errors
//
// Unless the arguments are invalid, the error is an *[api.Error], an *[UnreachableError] or an *[SSHAgentError],
// or it wraps the error of ctx. If a change may have been applied despite the error, an *[OutcomeUnknownError]
// wraps it.
func (c *Client) Do(ctx context.Context, name string, request, response any) (Answer, error) {
	return traced(ctx, name, response, func() (Answer, error) { return c.doUntraced(ctx, name, request, response) })
}

// doUntraced implements [Client.Do] without tracing. It rejects the routes whose body consists of secrets, not JSON.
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
	call.approval = cmp.Or(ApprovalOf(ctx), &c.approval)
	answer, err := c.runUntilApproved(ctx, call, request, response)
	if err != nil && call.id != "" && call.outcomeUnknown.Load() {
		err = &OutcomeUnknownError{Request: call.id, Err: err}
	}
	return answer, err
}

// These are the values of a parameter isSecondRound.
const firstRound, secondRound = false, true

// runRound performs a round: it sends a call to one address after another until it has a final response. A key
// operation gets a second round if connections broke during the first and no node performed the operation.
func (c *Client) runRound(ctx context.Context, call *call, response any, isSecondRound bool) (Answer, error) {
	roundCtx, cancel := context.WithCancel(ctx)
	r := c.roundFor(ctx, call, response, isSecondRound)
	awaitResultOnce := sync.OnceValues(func() (Answer, error) { return r.awaitResult(ctx, roundCtx, cancel, response) })

	// Normally awaitResult starts the attempts. To save a goroutine, the first attempt of a key operation runs on the
	// caller's goroutine instead. If that node is slow, a timer's goroutine calls onSlow, which runs the rest of the
	// round and then cancels the first attempt. The caller obtains the same result from awaitResultOnce.
	//
	// This shortcut requires c.direct, the pool of TCP connections that bypass http.Client. It is not used with
	// Config.Dial, because closing one of that function's connections might block the caller.
	if call.usesKey() && c.direct.enabled() {
		onSlow := func() { awaitResultOnce() }
		runFirstAttempt := r.prepareAttempt(roundCtx, onSlow)
		runFirstAttempt()
	}
	return awaitResultOnce()
}

// fallbacks holds the results of a round's attempts that were not final, from the most useful to the least.
type fallbacks struct {
	stale       *outcome   // the first response to a lookup that no quorum has confirmed
	nodeFailure outcome    // the first failure of a node or its device, or a rejection due to a limit
	retryable   *api.Error // a rejection after which another node may succeed
	addressErrs []error    // the failures without a usable response, by index of the address
}

// awaitResult receives the outcomes of a round's attempts until one is final. If none is, it returns the most useful
// one. ctx is the caller's context. The requests run under roundCtx, which awaitResult cancels when it returns.
func (r *round) awaitResult(ctx, roundCtx context.Context, cancel context.CancelFunc, response any) (Answer, error) {
	defer cancel()
	c, call := r.client, r.call
	fallback := fallbacks{addressErrs: make([]error, len(r.addresses))}
	// A lookup prefers a response that a quorum has confirmed, which has a StateAge of 0. That does not apply if the
	// response is streamed, or if the caller has selected one member.
	prefersQuorum := r.readStream == nil && r.onlyMember == nil && call.isLookup()
	for attempt, ok := r.next(roundCtx); ok; attempt, ok = r.next(roundCtx) {
		address, err := r.addresses[attempt.index], attempt.err
		staleLookup := err == nil && prefersQuorum && attempt.answer.StateAge != 0
		// Continue a search for a quorum that has begun, or begin one unless a recent search has failed.
		if staleLookup && (fallback.stale != nil || c.shouldSeekQuorum()) {
			// Hold the response as a fallback, and allow the other nodes a short time to return a current one.
			if fallback.stale == nil {
				fallback.stale = &attempt
				defer time.AfterFunc(2*c.probeDelay, cancel).Stop()
			}
			continue
		}
		if err == nil && r.readStream == nil {
			err = call.parse(attempt.body, response)
		}
		if err == nil {
			// Try this address first next time, unless it was chosen by the load balancer or by the caller.
			if !r.balanced && r.onlyMember == nil {
				c.Prefer(address)
			}
			c.recordLatency(call, attempt.latency)
			return attempt.answer, nil
		}

		if ctx.Err() != nil {
			// A caller whose timeout expires before a probe can be late would otherwise never reach another node.
			if attempt.wasSilent() {
				c.avoid(address)
			}
			return Answer{}, fmt.Errorf("client: %s: %w", call.route.Name, ctx.Err())
		}
		if errors.As(err, new(*SSHAgentError)) { // connecting to the next node would prompt the key's user again
			if fallback.stale != nil {
				break
			}
			return Answer{}, err
		}
		var apiErr *api.Error
		if !errors.As(err, &apiErr) {
			fallback.addressErrs[attempt.index] = withAddress(address, err)
			continue
		}
		if final := r.handleRejection(address, attempt.answer, apiErr, &fallback); final {
			return attempt.answer, apiErr
		}
	}
	return r.fallBack(ctx, &fallback, response)
}

// handleRejection processes an error response from the node at address, and reports whether it ends the round. If the
// round continues, the error may be recorded in fallback.
func (r *round) handleRejection(address string, answer Answer, apiErr *api.Error, fallback *fallbacks) (final bool) {
	runningAttemptMaySucceed := isNodeFailure(apiErr.Code) && len(r.inFlight) > 0
	otherDeviceMaySucceed := (r.call.createsKey() || r.call.usesKey()) && isDeviceFailure(apiErr.Code)
	switch {
	case r.onlyMember != nil: // the caller has selected one member, so there is no failover
		return true
	case fallback.stale != nil:
		// Prefer the stale response: this node may have rejected the request based on an even older state.
	case apiErr.Code == api.CodeLimited:
		// Wait for the outstanding requests. An earlier node may have counted the operation, and still perform it.
		r.client.Prefer(address)
		r.skipRemaining()
		fallback.nodeFailure = outcome{answer: answer, err: apiErr}
	case isRetryable(apiErr.Code), apiErr.NoCluster:
		// A member's error is more informative than that of a node that is in no cluster.
		if fallback.retryable == nil || fallback.retryable.NoCluster {
			fallback.retryable = apiErr
		}
	case runningAttemptMaySucceed, otherDeviceMaySucceed:
		if fallback.nodeFailure.err == nil {
			fallback.nodeFailure = outcome{answer: answer, err: apiErr}
		}
	default:
		r.client.Prefer(address)
		return true
	}
	return false
}

// fallBack completes a round without a final outcome. It returns the most useful fallback, or runs a second round.
func (r *round) fallBack(ctx context.Context, fallback *fallbacks, response any) (Answer, error) {
	switch {
	case fallback.stale != nil:
		r.client.recordNoQuorum(r.addresses[fallback.stale.index])
		return fallback.stale.answer, r.call.parse(fallback.stale.body, response)
	case fallback.nodeFailure.err != nil:
		return fallback.nodeFailure.answer, fallback.nodeFailure.err
	case r.noReconnect && slices.ContainsFunc(fallback.addressErrs, isConnectionLost):
		// A key operation's first round skips a node whose connection is lost, because a retry there could count
		// twice against the client's limits. No other node has succeeded, so run a round that does reconnect.
		return r.client.runRound(ctx, r.call, response, secondRound)
	case fallback.retryable != nil:
		return Answer{}, fallback.retryable
	}
	return Answer{}, &UnreachableError{Tries: fallback.addressErrs}
}

// withAddress adds the address to the error of one attempt.
func withAddress(address string, err error) error {
	if errors.As(err, new(*PinError)) { // the message already includes the address
		return err
	}
	return fmt.Errorf("%s: %w", address, err)
}

// isRetryable reports whether a request that failed with code may succeed at another node.
func isRetryable(code api.Code) bool {
	return code.Exit() == api.ExitRetry || code == api.CodeUnavailable
}

// isNodeFailure reports whether code concerns one node or its device, rather than the request.
func isNodeFailure(code api.Code) bool {
	switch code {
	case api.CodeDevice, api.CodeInternal, api.CodeNoDKEK, api.CodeTimeout,
		api.CodeWrongPIN, api.CodePINBlocked, api.CodeUnsupported:
		return true
	}
	return false
}

// isDeviceFailure reports whether code means that the node's device is unusable or does not support the request.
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
	id         string // the request ID in hexadecimal; empty for a read-only request
	latencyKey string // the route and, for a key operation, the key; groups calls of similar latency
	// upload, if not nil, is streamed after body.
	upload io.WriterTo
	// approval may be nil for a call that needs no approvals.
	approval *Approval
	// outcomeUnknown is set if an attempt may have reached a node, and no response reported its result.
	outcomeUnknown atomic.Bool
}

// createsKey reports whether the call generates a key or key version. Any node's device may do that, and one
// request ID creates only one key, however many nodes receive the request.
func (c *call) createsKey() bool {
	return c.route.Name == api.KeyCreate || c.route.Name == api.KeyRotate
}

// usesKey reports whether the call is a key operation: one that uses a device and changes no state. Every node
// can serve such a call quickly, so it may be hedged. Key lookups are excluded, because a partitioned node would
// respond sooner than one that consults a quorum, but with stale data.
func (c *call) usesKey() bool {
	// Verb is the permission that the route requires for a key, if any. Key lookups require VerbList.
	return c.route.Verb != "" && c.route.Verb != api.VerbList && !c.route.Changes
}

// isLookup reports whether the call reads records that may be incomplete on a node without a quorum.
func (c *call) isLookup() bool {
	switch c.route.Name {
	case api.ClientList, api.ClientRemoved, api.TokenList, api.CeremonyList, api.KeyRuleList, api.OperatorChain,
		api.PolicyShow:
		return true
	}
	return c.route.Verb == api.VerbList
}

// newCall checks the type of request and encodes it. For a change, it also assigns the request ID.
func newCall(ctx context.Context, route api.Route, request any) (*call, error) {
	c := &call{route: route, latencyKey: route.Name}
	want := route.Request
	if want == nil {
		want = route.Query
	}
	queryOmitted := request == nil && route.Request == nil // a query is optional, but a body is not
	if reflect.TypeOf(request) != reflect.TypeOf(want) && !queryOmitted {
		return nil, fmt.Errorf("client: %s: the request must be a %T, not a %T", route.Name, want, request)
	}
	if c.usesKey() && request != nil {
		if key := reflect.ValueOf(request).FieldByName("Key"); key.IsValid() {
			c.latencyKey += " " + key.String()
		}
	}

	switch {
	case route.Request != nil:
		// By default the encoder would replace invalid UTF-8, and the node would store the altered text.
		body, err := jsonv2.Marshal(request, json.DefaultOptionsV1(), jsontext.AllowInvalidUTF8(false))
		if _, isInvalidText := errors.AsType[*json.SyntaxError](err); isInvalidText {
			return nil, &api.Error{Code: api.CodeBadRequest,
				Message: "the request contains text that is not valid UTF-8",
				Hint:    "nothing was sent; convert the text to UTF-8 and try again"}
		}
		if err != nil {
			return nil, fmt.Errorf("client: %s: %w", route.Name, err)
		}
		if len(body) > route.MaxBodySize() {
			return nil, &api.Error{Code: api.CodeTooLarge,
				Message: fmt.Sprintf("request is longer than %d bytes", route.MaxBodySize())}
		}
		c.body = body
	case request != nil:
		c.query = api.EncodeQuery(request).Encode()
	}

	if stage, ok := request.(api.RestoreStageRequest); ok {
		c.upload = stage.State
	}
	if route.Changes {
		id := RequestIDOf(ctx)
		if id == ([16]byte{}) {
			rand.Read(id[:])
		}
		c.id = hex.EncodeToString(id[:])
	}
	return c, nil
}
