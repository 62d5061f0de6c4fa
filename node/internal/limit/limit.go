// Package limit enforces the limits of clients: how often and at which hours they use keys.
//
// For each client, one member counts the uses, and the node that gets a request asks it. All members
// copy each other's counts, so that the next one can take over. Nothing goes into the log.
// docs/tasks/clients.md#rate-limits-and-hours says how exact that is.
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

// Limiter checks uses against the limits in the state, and keeps their counts.
type Limiter struct {
	node   *local.Node
	ledger *ledger

	mu    sync.Mutex
	peers map[dkek.NodeID]*peer
}

// Open returns the limits of a node, with the counts from before its start. It starts nothing.
func Open(n *local.Node) *Limiter {
	l := &Limiter{node: n, ledger: newLedger(), peers: map[dkek.NodeID]*peer{}}
	if err := l.load(); err != nil {
		n.Logger().Warn("limits: the counts of uses cannot be read, and are fetched from the other members", "reason", err)
	}
	return l
}

// Start answers the members, copies their counts and saves them, until the node ends.
func (l *Limiter) Start(m *local.Membership) {
	local.Handle(l.node, MethodConsume, l.handleConsume)
	local.Handle(l.node, MethodCounts, func(_ context.Context, _ *fsm.Member, q CountsRequest) (CountsResponse, error) {
		return l.ledger.changes(q, maxPage, time.Now()), nil
	})
	changed := m.State.Watch(fsm.TableClients)
	l.node.Go(func(ctx context.Context) { l.syncLoop(ctx, changed) })
}

// Operation is a use of a key that its caller has the right to.
type Operation struct {
	Key               *fsm.Key
	Version           uint64
	Verb              fsm.Verbs
	Input, Additional []byte
	Parameters        [2]string // whatever else decides the result
}

// Request is what is known of the request that a use belongs to.
type Request struct {
	// IsRetry says that the client has sent the same request to another node before.
	IsRetry bool
	// Inputs are those of all uses of the request, if it has several. The first use counts them all.
	Inputs  [][]byte
	counted atomic.Bool
}

type requestKey struct{}

// WithRequest returns a context for the uses of one request.
func WithRequest(ctx context.Context, r *Request) context.Context {
	return context.WithValue(ctx, requestKey{}, r)
}

// ItemContext returns a context for one use of a request whose uses are admitted one by one.
func ItemContext(ctx context.Context) context.Context {
	if r, ok := ctx.Value(requestKey{}).(*Request); ok {
		return WithRequest(ctx, &Request{IsRetry: r.IsRetry})
	}
	return ctx
}

// limitedClient returns the client's row if the caller has limits.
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

// CheckHours refuses a use outside the hours of the caller's limits, by this node's clock. It counts
// nothing.
func (l *Limiter) CheckHours(view *fsm.View, caller local.Caller, key string) error {
	client := limitedClient(view, caller)
	if client == nil {
		return nil
	}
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
			return &api.Error{Code: api.CodeUnavailable, Message: fmt.Sprintf("the hours of client %s cannot be checked: %v", client.Name, err),
				Hint: "update the time zones of this node's machine (tzdata), or ask another node"}
		}
		if next := nextOpen(limit.Hours, now.In(zone)); next.After(opens) {
			closed, opens = limit, next
		}
	}
	if closed == nil {
		return nil
	}
	return limitedError(now, opens.Sub(now), "client %s may use %s only at these hours: %s", client.Name, closed.Keys, apiform.Hours(closed.Hours))
}

// Admit checks a use against the caller's limits, and counts it. Only the node that got the request
// calls it, whichever device does the use.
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
		return nil
	}
	if err := l.CheckHours(view, caller, use.Key.Name); err != nil {
		return err
	}
	q := ConsumeRequest{Uses: uint64(max(1, len(request.Inputs))), Repeated: request.IsRetry}
	var limits []*fsm.UseLimit
	for i := range client.Limits {
		limit := &client.Limits[i]
		if limit.Count == 0 || !limit.Covers(use.Key.Name) {
			continue
		}
		if q.Uses > limit.Count {
			return &api.Error{Code: api.CodeTooLarge, Message: fmt.Sprintf("the request has %d inputs, and %s", q.Uses, describeLimit(client, limit)),
				Hint: fmt.Sprintf("send at most %d at once", limit.Count)}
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
			exhausted := limits[min(resp.Quota, uint64(len(limits)-1))]
			return limitedError(l.node.Now(), clampedDuration(resp.Wait), "%s, and has reached this limit", describeLimit(client, exhausted))
		}
	}
	request.counted.Store(true)
	return nil
}

// Usage returns how many uses count against a limit, as far as this node has heard.
func (l *Limiter) Usage(client *fsm.Client, limit *fsm.UseLimit) uint64 {
	return l.ledger.used(quotaOf(client, limit).ID, time.Now())
}

func describeLimit(client *fsm.Client, limit *fsm.UseLimit) string {
	return fmt.Sprintf("client %s may use %s %s in %s", client.Name, limit.Keys, words.Count(limit.Count, "time"),
		words.Duration(time.Duration(limit.Seconds)*time.Second))
}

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

// quotaOf names the count of a limit. It stays the same when only the limit's number or hours change.
func quotaOf(client *fsm.Client, limit *fsm.UseLimit) Quota {
	sum := sha256.Sum256(append(binary.BigEndian.AppendUint64(client.Fingerprint[:], limit.Seconds), limit.Keys...))
	return Quota{ID: quotaID(sum[:16]), Count: limit.Count, Seconds: limit.Seconds}
}

// digest identifies the content of a request, so that its repetition at another node is not counted
// again. It is nil if the input may be a secret that other members must not be able to guess.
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
