// Package limit enforces clients' rate limits and permitted hours for key operations. Start with [Limiter.Admit].
//
// A rate limit applies to the whole cluster, but nothing is written to the Raft log. Instead, one member counts
// the operations of each client, and the node that receives a request calls that member. All members
// periodically copy each other's counts, so that the next member can take over if the first is unreachable.
// docs/tasks/clients.md#rate-limits-and-hours describes how accurate the limits are.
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
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Limiter checks key operations against the limits in the replicated state, and maintains their counts.
type Limiter struct {
	node   *local.Node
	ledger *ledger

	mu    sync.Mutex
	peers map[dkek.NodeID]*peer
}

// Open returns a node's Limiter, with the counts that the node saved earlier. It starts no goroutines.
func Open(n *local.Node) *Limiter {
	l := &Limiter{node: n, ledger: newLedger(), peers: map[dkek.NodeID]*peer{}}
	if err := l.load(); err != nil {
		n.Logger().Warn("limits: the counts of uses cannot be read, and are fetched from the other members",
			"reason", err)
	}
	return l
}

// Start registers the peer calls, and starts a goroutine that fetches and saves counts until the node stops.
func (l *Limiter) Start(m *local.Membership) {
	local.Handle(l.node, MethodConsume, l.handleConsume)
	local.Handle(l.node, MethodCounts, func(_ context.Context, _ *fsm.Member, q CountsRequest) (CountsResponse, error) {
		return l.ledger.changes(q, maxPage, time.Now()), nil
	})
	changed := m.State.Watch(fsm.TableClients)
	l.node.Go(func(ctx context.Context) { l.syncLoop(ctx, changed) })
}

// Operation describes a key operation that has already been authorised.
type Operation struct {
	Key               *fsm.Key
	Version           uint64
	Verb              fsm.Verbs
	Input, Additional []byte
	Parameters        [2]string // any other parameters that affect the result
}

// Request describes the client request to which one or more operations belong.
type Request struct {
	// IsRetry reports whether the client has already sent the same request to another node.
	IsRetry bool
	// Inputs holds the inputs of all operations in a batch. Admitting the first operation counts them all.
	Inputs  [][]byte
	counted atomic.Bool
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

	// Among the limits that are closed now, find the one that opens last.
	now := l.node.Now()
	var closed *fsm.UseLimit
	opens := now
	for i := range client.Limits {
		limit := &client.Limits[i]
		if limit.Hours == nil || !limit.Covers(key) {
			continue
		}
		zone, err := loadZone(limit.Hours.Zone)
		if err != nil {
			return &api.Error{Code: api.CodeUnavailable,
				Message: fmt.Sprintf("the hours of client %s cannot be checked: %v", client.Name, err),
				Hint:    "update the time zones of this node's machine (tzdata), or ask another node"}
		}
		if next := nextOpen(limit.Hours, now.In(zone)); next.After(opens) {
			closed, opens = limit, next
		}
	}
	if closed == nil {
		return nil
	}
	return limitedError(now, opens.Sub(now), "client %s may use %s only at these hours: %s",
		client.Name, closed.Keys, apiform.Hours(closed.Hours))
}

// Admit checks an operation against the caller's hours and rate limits, and counts it if it is allowed. Only the
// node that received the request calls Admit, even if another node's device performs the operation.
func (l *Limiter) Admit(ctx context.Context, view *fsm.View, caller local.Caller, use Operation) error {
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
	if err := l.CheckHours(view, caller, use.Key.Name); err != nil {
		return err
	}

	// Collect the rate limits that cover the key. limits[i] corresponds to q.Quotas[i].
	q := ConsumeRequest{Uses: uint64(max(1, len(request.Inputs))), Repeated: request.IsRetry}
	var limits []*fsm.UseLimit
	for i := range client.Limits {
		limit := &client.Limits[i]
		if limit.Count == 0 || !limit.Covers(use.Key.Name) {
			continue
		}
		if q.Uses > limit.Count {
			return &api.Error{Code: api.CodeTooLarge,
				Message: fmt.Sprintf("the request has %d inputs, and %s", q.Uses, describeLimit(client, limit)),
				Hint:    fmt.Sprintf("send at most %d at once", limit.Count)}
		}
		limits, q.Quotas = append(limits, limit), append(q.Quotas, quotaOf(client, limit))
	}
	if len(limits) > 0 {
		q.Digest = use.digest(client, request.Inputs)
		resp, err := l.consume(ctx, view, client.Fingerprint, q)
		if err != nil {
			return err
		}
		if resp.Wait > 0 {
			exhausted := limits[min(resp.Quota, uint64(len(limits)-1))] // another member's index may be out of range
			return limitedError(l.node.Now(), clampedDuration(resp.Wait), "%s, and has reached this limit",
				describeLimit(client, exhausted))
		}
	}
	request.counted.Store(true)
	return nil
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

// quotaOf returns the quota for a limit. Its ID depends only on the client, the period and the key pattern, so
// the counts carry over if the limit's maximum or hours are changed.
func quotaOf(client *fsm.Client, limit *fsm.UseLimit) Quota {
	sum := sha256.Sum256(append(binary.BigEndian.AppendUint64(client.Fingerprint[:], limit.Seconds), limit.Keys...))
	return Quota{ID: quotaID(sum[:16]), Count: limit.Count, Seconds: limit.Seconds}
}

// digest returns a hash of a request's content, so that a retry at another node is not counted again. It returns
// nil for an encryption or MAC with a key that is restricted to specific clients: the input may be a secret, and
// the hash would let other members test guesses of it.
func (u *Operation) digest(client *fsm.Client, inputs [][]byte) []byte {
	if u.Verb&(fsm.Encrypt|fsm.MAC) != 0 && len(u.Key.Policy.Clients) > 0 {
		return nil
	}
	if len(inputs) == 0 {
		inputs = [][]byte{u.Input}
	}
	h := sha256.New()
	fmt.Fprintf(h, "%s %s %d %d %q", client.Fingerprint, u.Key.ID, u.Version, u.Verb, u.Parameters)
	for _, part := range append([][]byte{u.Additional}, inputs...) {
		h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(part))))
		h.Write(part)
	}
	return h.Sum(nil)
}
