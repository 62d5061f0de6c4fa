// Package limit enforces clients' rate limits and permitted hours for key operations. Start with [Limiter.Admit].
//
// A rate limit applies to the whole cluster, but nothing is written to the Raft log. Instead, one member counts
// the operations of each client, and the node that receives a request calls that member. All members
// periodically copy each other's counts, so that the next member can take over if the first is unreachable.
// docs/tasks/clients.md#rate-limits-and-hours describes how accurate the limits are.
//
// A retry at another node is normally not counted again, unless it encrypts or computes a MAC
// with a key that is restricted to named clients.
package limit

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Limiter checks key operations against the limits in the replicated state, and maintains their counts.
type Limiter struct {
	node   *local.Node
	ledger *ledger // the operations that this node and the other members have counted

	mu    sync.Mutex // protects peers
	peers map[dkek.NodeID]*peer
}

// Open returns a node's Limiter, with the counts that the node saved earlier. It starts no goroutines.
func Open(n *local.Node) *Limiter {
	l := &Limiter{node: n, ledger: newLedger(), peers: map[dkek.NodeID]*peer{}}
	if err := l.load(); err != nil {
		n.Logger().Warn("limits: cannot read the rate limit counters, will fetch them from the other members",
			"reason", err)
	}
	return l
}

// Start registers the peer calls, and starts a goroutine that fetches and saves counts until the node stops.
func (l *Limiter) Start(m *local.Membership) {
	local.Handle(l.node, MethodConsume, l.handleConsume)
	local.Handle(l.node, MethodCounts, func(_ context.Context, _ *fsm.Member, q CountsRequest) (CountsResponse, error) {
		return l.ledger.changes(q, maxPageSize, time.Now()), nil
	})
	changed := m.State.Watch(fsm.TableClients)
	l.node.Go(func(ctx context.Context) { l.syncLoop(ctx, changed) })
}

// Operation describes a key operation that has already been authorised.
type Operation struct {
	Key        *fsm.Key
	Version    uint64
	Verb       fsm.Verbs
	Input      []byte
	Additional []byte    // a second input, such as additional authenticated data
	Parameters [2]string // any other parameters that affect the result
}

// Request describes the client request to which one or more operations belong.
type Request struct {
	// IsRetry reports whether the client has already sent the same request to another node.
	IsRetry bool
	// Inputs holds the inputs of all operations in a batch. Admitting the first operation counts them all.
	Inputs  [][]byte
	counted atomic.Bool // set once Admit has allowed the request
}

type requestKey struct{}

// WithRequest returns a context that associates the operations performed under it with r.
func WithRequest(ctx context.Context, r *Request) context.Context {
	return context.WithValue(ctx, requestKey{}, r)
}

// ItemContext returns a context for one item of a batch whose items are admitted and counted individually.
func ItemContext(ctx context.Context) context.Context {
	if r, ok := ctx.Value(requestKey{}).(*Request); ok {
		return WithRequest(ctx, &Request{IsRetry: r.IsRetry})
	}
	return ctx
}

// limitedClient returns the caller's row if the caller is a client with limits, and nil otherwise.
func limitedClient(view *fsm.View, caller local.Caller) *fsm.Client {
	if caller.Kind != local.CallerClient {
		return nil
	}
	if client, ok := view.Client(caller.Fingerprint); ok && len(client.Limits) > 0 {
		return client
	}
	return nil
}

// AppliesTo reports whether the caller has any limit.
func AppliesTo(view *fsm.View, caller local.Caller) bool { return limitedClient(view, caller) != nil }

// CheckHours returns an error if, by this node's clock, the caller may not use the key at this time. It does
// not count an operation.
func (l *Limiter) CheckHours(view *fsm.View, caller local.Caller, key string) error {
	client := limitedClient(view, caller)
	if client == nil {
		return nil
	}

	// Among the limits whose hours exclude the current time (closed limits), find the one that opens last.
	now := l.node.Now()
	var closed *fsm.UseLimit
	opensAt := now
	for i := range client.Limits {
		limit := &client.Limits[i]
		if limit.Hours == nil || !limit.Covers(key) {
			continue
		}
		zone, err := loadZone(limit.Hours.Zone)
		if err != nil {
			return &api.Error{Code: api.CodeUnavailable,
				Message: fmt.Sprintf("cannot check the permitted hours of client %s: %v", client.Name, err),
				Hint:    "update the time zone database (tzdata) on this node's machine, or use another node"}
		}
		if next := nextOpen(limit.Hours, now.In(zone)); next.After(opensAt) {
			closed, opensAt = limit, next
		}
	}
	if closed == nil {
		return nil
	}
	return limitedError(now, opensAt.Sub(now), "client %s may use %s only at these hours: %s",
		client.Name, closed.Keys, apiform.Hours(closed.Hours))
}

// Admit checks an operation against the caller's hours and rate limits, and counts it if it is allowed. Only the
// node that received the request calls Admit, even if another node's device performs the operation.
func (l *Limiter) Admit(ctx context.Context, view *fsm.View, caller local.Caller, op Operation) error {
	client := limitedClient(view, caller)
	if client == nil {
		return nil
	}
	request, ok := ctx.Value(requestKey{}).(*Request)
	if !ok {
		request = &Request{}
	}
	if request.counted.Load() {
		return nil // an earlier operation admitted the whole request
	}
	if err := l.CheckHours(view, caller, op.Key.Name); err != nil {
		return err
	}
	if err := l.chargeRateLimits(ctx, view, client, request, op); err != nil {
		return err
	}
	request.counted.Store(true)
	return nil
}

// chargeRateLimits counts all operations of request against each of the client's rate limits that covers the key
// of op. If that would exceed a limit, it counts nothing and returns an error.
func (l *Limiter) chargeRateLimits(
	ctx context.Context, view *fsm.View, client *fsm.Client, request *Request, op Operation,
) error {
	charge := ConsumeRequest{Uses: uint64(max(1, len(request.Inputs))), Repeated: request.IsRetry}
	var limits []*fsm.UseLimit // limits[i] corresponds to charge.Quotas[i]
	for i := range client.Limits {
		limit := &client.Limits[i]
		hoursOnly := limit.Count == 0
		if hoursOnly || !limit.Covers(op.Key.Name) {
			continue
		}
		if charge.Uses > limit.Count {
			return &api.Error{Code: api.CodeTooLarge,
				Message: fmt.Sprintf("the request has %d inputs, but %s", charge.Uses, describeLimit(client, limit)),
				Hint:    fmt.Sprintf("send at most %d per request", limit.Count)}
		}
		limits = append(limits, limit)
		charge.Quotas = append(charge.Quotas, quotaOf(client, limit))
	}
	if len(limits) == 0 {
		return nil
	}

	charge.Digest = op.digest(client, request.Inputs)
	resp, err := l.consume(ctx, view, client.Fingerprint, charge)
	if err != nil {
		return err
	}
	if resp.Wait == 0 {
		return nil // admitted
	}
	// resp.Quota is the index of the exhausted limit. The response may be another member's, so clamp its values.
	exhausted := limits[min(resp.Quota, uint64(len(limits)-1))]
	return limitedError(l.node.Now(), clampedDuration(resp.Wait), "%s, and has reached this limit",
		describeLimit(client, exhausted))
}

// Usage returns how many operations currently count against a limit, according to this node's ledger.
func (l *Limiter) Usage(client *fsm.Client, limit *fsm.UseLimit) uint64 {
	return l.ledger.used(quotaOf(client, limit).ID, time.Now())
}

func describeLimit(client *fsm.Client, limit *fsm.UseLimit) string {
	return fmt.Sprintf("client %s may use %s %s in %s", client.Name, limit.Keys, words.Count(limit.Count, "time"),
		words.Duration(time.Duration(limit.Seconds)*time.Second))
}

// limitedError returns an [api.CodeLimited] error that tells the client to retry after wait. The times are
// rounded up, so that the client does not retry too early.
func limitedError(now time.Time, wait time.Duration, format string, args ...any) error {
	seconds := math.Ceil(float64(wait)/float64(time.Millisecond)) / 1000
	rounded := (wait + time.Second - 1).Truncate(time.Second)
	at := now.Add(wait + time.Second - 1).UTC().Format(time.RFC3339)
	return &api.Error{
		Code: api.CodeLimited, RetryAfterSeconds: seconds,
		Message: fmt.Sprintf(format, args...) + fmt.Sprintf(": try again in %v, at %s", words.Duration(rounded), at),
		Hint:    hints.Default(api.CodeLimited),
	}
}

// quotaOf converts a rate limit to a quota, the form in which the ledger counts it. The quota's ID depends only on
// the client, the period and the key pattern, so the counts carry over if the maximum or the hours are changed.
func quotaOf(client *fsm.Client, limit *fsm.UseLimit) Quota {
	sum := sha256.Sum256(append(binary.BigEndian.AppendUint64(client.Fingerprint[:], limit.Seconds), limit.Keys...))
	return Quota{ID: quotaID(sum[:16]), Count: limit.Count, Seconds: limit.Seconds}
}

// digest returns a hash of a request's content, so that a retry at another node is not counted again. It returns
// nil for an encryption or MAC with a key that is restricted to specific clients: the input may be a secret, and
// the hash would let other members test guesses of it.
func (op *Operation) digest(client *fsm.Client, inputs [][]byte) []byte {
	if op.Verb&(fsm.Encrypt|fsm.MAC) != 0 && len(op.Key.Policy.Clients) > 0 {
		return nil
	}
	if len(inputs) == 0 {
		inputs = [][]byte{op.Input}
	}
	h := sha256.New()
	fmt.Fprintf(h, "%s %s %d %d %q", client.Fingerprint, op.Key.ID, op.Version, op.Verb, op.Parameters)
	for _, part := range append([][]byte{op.Additional}, inputs...) {
		h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(part))))
		h.Write(part)
	}
	return h.Sum(nil)
}
