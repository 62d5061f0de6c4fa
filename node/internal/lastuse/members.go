package lastuse

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// MethodQueryKey asks a member for the last events of some versions of a key.
	MethodQueryKey = "key.last-uses"
	// methodWanted asks a member which versions were asked for while their deletion is pending.
	methodWanted = "key.wanted"

	askTimeout = time.Second
	// downTimeout replaces it for a member that did not answer when it was last asked for its report.
	downTimeout = 200 * time.Millisecond
	// maxWanted is the most events in an answer to methodWanted.
	maxWanted = 100
	// maxAsked is the most versions in a question. A key may be shown with a few more than fsm.MaxVersionsPerKey.
	maxAsked = 2 * fsm.MaxVersionsPerKey
	// lastTime is the end of the year 9999 in Unix milliseconds. JSON has no later time.
	lastTime = 253402300799999
)

type question struct {
	Key      string   `cbor:"1,keyasint"`
	Versions []uint64 `cbor:"2,keyasint"`
}

type answer struct {
	Since  int64   `cbor:"1,keyasint"`
	Events []Event `cbor:"2,keyasint,omitempty"`
}

func (t *Tracker) answerOfKey(_ context.Context, _ *fsm.Member, q question) (a answer, err error) {
	if len(q.Versions) > maxAsked {
		return a, local.BadRequest("want at most %d versions", maxAsked)
	}
	for _, number := range q.Versions {
		for _, table := range []*table{t.record.used, t.record.refused} {
			if e, ok := table.get(versionName{q.Key, number}); ok {
				a.Events = append(a.Events, e)
			}
		}
	}
	a.Since = t.record.since()
	return a, nil
}

// QueryKey asks all members for the last use and the last refusal of these versions of a key.
func (t *Tracker) QueryKey(ctx context.Context, view *fsm.View, key string, versions []uint64) api.LastUses {
	type result struct {
		answer
		err error
	}
	q := question{key, versions}
	results := local.QueryMembers(ctx, t.node, view, askTimeout, func(ctx context.Context, m *fsm.Member) (r result) {
		if !t.node.IsReachable(m.ID) {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, t.node.ScaleTimeout(downTimeout))
			defer cancel()
		}
		if m.ID == t.node.ID() {
			r.answer, r.err = t.answerOfKey(ctx, m, q)
		} else {
			r.err = t.node.CallMember(ctx, m.ID, MethodQueryKey, q, &r.answer)
		}
		return r
	})
	uses := api.LastUses{Key: key}
	used, refused, since := newest{}, newest{}, int64(0)
	for _, r := range results {
		switch name := r.Member.Name; {
		case local.IsUnknownMethod(r.Result.err):
			uses.Older = append(uses.Older, name)
		case r.Result.err != nil:
			uses.Silent = append(uses.Silent, name)
		default:
			since = max(since, r.Result.Since)
			for _, e := range r.Result.Events {
				if e.Refused {
					refused.add(e, name)
				} else {
					used.add(e, name)
				}
			}
		}
	}
	uses.Since, uses.Used, uses.Refused = timeOf(since), used.of(versions), refused.of(versions)
	return uses
}

// newest has the newest event of each version of one key.
type newest map[uint64]api.LastUse

func (n newest) add(e Event, member string) {
	if at := timeOf(e.At); at.After(n[e.Version].At) {
		n[e.Version] = api.LastUse{Version: uint32(e.Version), At: at, Caller: e.Caller, Role: e.Kind.String(), Verb: api.Verb(e.Verb.String()), Node: member}
	}
}

// of returns the events of these versions, the newest first.
func (n newest) of(versions []uint64) []api.LastUse {
	uses := []api.LastUse{}
	for _, number := range versions {
		if use, ok := n[number]; ok {
			uses = append(uses, use)
		}
	}
	slices.SortStableFunc(uses, func(a, b api.LastUse) int { return b.At.Compare(a.At) })
	return uses
}

// timeOf converts a time that a member has sent, which may be any number.
func timeOf(milliseconds int64) time.Time {
	return time.UnixMilli(min(max(milliseconds, 0), lastTime)).UTC()
}

func (t *Tracker) answerWanted(context.Context, *fsm.Member, local.Empty) ([]Event, error) {
	return stillPending(t.node.View(), slices.Collect(t.record.refused.all)), nil
}

// Refresh asks the other members for their part of [Tracker.PendingDeletionEvents]. It asks nobody if no deletion is pending.
func (t *Tracker) Refresh(ctx context.Context, view *fsm.View) {
	if !hasPending(view) {
		return
	}
	answers := local.QueryMembers(ctx, t.node, view, askTimeout, func(ctx context.Context, m *fsm.Member) (events []Event) {
		if m.ID == t.node.ID() || t.node.CallMember(ctx, m.ID, methodWanted, local.Empty{}, &events) != nil {
			return nil // the status names members that are silent or older
		}
		return events
	})
	all := t.PendingDeletionEvents(view) // keeps what a member said before it fell silent
	for _, a := range answers {
		all = append(all, a.Result...)
	}
	t.heard.Store(new(stillPending(view, all)))
}

func hasPending(view *fsm.View) bool {
	for range view.PendingVersions() {
		return true
	}
	return false
}

// PendingDeletionEvents returns the last requests for versions whose deletion is pending, the newest first: those at this node, and those
// that [Tracker.Refresh] has heard of.
func (t *Tracker) PendingDeletionEvents(view *fsm.View) []Event {
	all := slices.Collect(t.record.refused.all)
	if heard := t.heard.Load(); heard != nil {
		all = append(all, *heard...)
	}
	return stillPending(view, all)
}

// stillPending returns up to maxWanted events that came during a deletion which is still pending: one for each version, the newest first.
func stillPending(view *fsm.View, events []Event) []Event {
	last := map[versionName]Event{}
	for _, e := range events {
		name := versionName{e.Key, e.Version}
		key, ok := view.Key(e.Key)
		if !ok || e.At < last[name].At {
			continue
		}
		if v, ok := view.Version(key.ID, e.Version); ok && v.State == fsm.Pending && v.DeleteAfter == e.DeleteAfter {
			last[name] = e
		}
	}
	sorted := slices.SortedFunc(maps.Values(last), func(a, b Event) int {
		return cmp.Or(cmp.Compare(b.At, a.At), cmp.Compare(a.Key, b.Key), cmp.Compare(a.Version, b.Version))
	})
	return sorted[:min(len(sorted), maxWanted)]
}
