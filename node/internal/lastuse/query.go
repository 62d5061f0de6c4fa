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

// Each member records only the requests that it received itself, as events: the last successful operation with each
// key version, and the last refusal because the version was not enabled. This file merges the events of all members.
//
// A version is pending deletion between its deletion and its destruction. A refusal in that period shows that a
// caller still needs the version, while the deletion can still be cancelled.

const (
	// MethodQueryKey is the peer RPC that returns a member's latest events for the given versions of a key.
	MethodQueryKey = "key.last-uses"
	// methodQueryPending is the peer RPC that returns a member's events for versions that are pending deletion.
	methodQueryPending = "key.wanted"

	queryTimeout = time.Second
	// unreachableTimeout replaces queryTimeout in QueryKey for a member that did not respond to the last status poll.
	unreachableTimeout = 200 * time.Millisecond
	// maxPendingEvents is the maximum number of events in a response to methodQueryPending.
	maxPendingEvents = 100
	// maxQueryVersions is the maximum number of versions in a keyQuery. The description of a key can list a few
	// more than fsm.MaxVersionsPerKey.
	maxQueryVersions = 2 * fsm.MaxVersionsPerKey
	// maxUnixMilli is the end of the year 9999. A later time.Time cannot be encoded as JSON.
	maxUnixMilli = 253402300799999
)

// keyQuery is the request of MethodQueryKey.
type keyQuery struct {
	Key      string   `cbor:"1,keyasint"`
	Versions []uint64 `cbor:"2,keyasint"`
}

// keyResponse is the response of MethodQueryKey.
type keyResponse struct {
	Since  int64   `cbor:"1,keyasint"` // the start of the member's complete history, in Unix milliseconds
	Events []Event `cbor:"2,keyasint,omitempty"`
}

func (t *Tracker) handleQueryKey(_ context.Context, _ *fsm.Member, q keyQuery) (response keyResponse, err error) {
	if len(q.Versions) > maxQueryVersions {
		return response, local.BadRequest(
			"malformed request: too many key versions in one query: the limit is %d", maxQueryVersions)
	}
	for _, number := range q.Versions {
		for _, table := range []*table{t.history.used, t.history.refused} {
			if e, ok := table.get(versionName{q.Key, number}); ok {
				response.Events = append(response.Events, e)
			}
		}
	}
	response.Since = t.history.completeSince()
	return response, nil
}

// QueryKey queries all members for the last use and the last refusal of the given versions of a key. The result
// names the members that did not respond.
func (t *Tracker) QueryKey(ctx context.Context, view *fsm.View, key string, versions []uint64) api.LastUses {
	type result struct {
		keyResponse
		err error
	}
	q := keyQuery{key, versions}
	results := local.QueryMembers(ctx, t.node, view, queryTimeout, func(ctx context.Context, m *fsm.Member) (r result) {
		if !t.node.IsReachable(m.ID) {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, t.node.ScaleTimeout(unreachableTimeout))
			defer cancel()
		}
		if m.ID == t.node.ID() {
			r.keyResponse, r.err = t.handleQueryKey(ctx, m, q)
		} else {
			r.err = t.node.RequestReport(ctx, m.ID, MethodQueryKey, q, &r.keyResponse)
		}
		return r
	})

	uses := api.LastUses{Key: key}
	used, refused := latestUses{}, latestUses{}
	var since int64 // the time from which the histories of all responding members are complete
	for _, r := range results {
		if r.Result.err != nil {
			uses.Silent = append(uses.Silent, r.Member.Name)
			continue
		}
		since = max(since, r.Result.Since)
		for _, e := range r.Result.Events {
			if e.Refused {
				refused.add(e, r.Member.Name)
			} else {
				used.add(e, r.Member.Name)
			}
		}
	}
	uses.Since = clampTime(since)
	uses.Used = used.forVersions(versions)
	uses.Refused = refused.forVersions(versions)
	return uses
}

// latestUses maps the version numbers of one key to their most recent events.
type latestUses map[uint64]api.LastUse

// add stores e, which the named member reported, if it is the latest event for its version so far.
func (latest latestUses) add(e Event, member string) {
	if at := clampTime(e.At); at.After(latest[e.Version].At) {
		latest[e.Version] = api.LastUse{
			Version: uint32(e.Version), At: at, Caller: e.Caller,
			Role: e.Kind.String(), Verb: api.Verb(e.Verb.String()), Node: member,
		}
	}
}

// forVersions returns the events of the given versions, newest first.
func (latest latestUses) forVersions(versions []uint64) []api.LastUse {
	uses := []api.LastUse{}
	for _, number := range versions {
		if use, ok := latest[number]; ok {
			uses = append(uses, use)
		}
	}
	slices.SortStableFunc(uses, func(a, b api.LastUse) int { return b.At.Compare(a.At) })
	return uses
}

// clampTime converts an untrusted number of Unix milliseconds from a member to a time that can be encoded as JSON.
func clampTime(milliseconds int64) time.Time {
	return time.UnixMilli(min(max(milliseconds, 0), maxUnixMilli)).UTC()
}

func (t *Tracker) handleQueryPending(context.Context, *fsm.Member, local.Empty) ([]Event, error) {
	return stillPending(t.node.View(), slices.Collect(t.history.refused.all)), nil
}

// Refresh queries the other members and caches their events for [Tracker.PendingDeletionEvents]. It does nothing if
// no deletion is pending.
func (t *Tracker) Refresh(ctx context.Context, view *fsm.View) {
	if !hasPendingDeletion(view) {
		return
	}
	responses := local.QueryMembers(ctx, t.node, view, queryTimeout,
		func(ctx context.Context, m *fsm.Member) (events []Event) {
			if m.ID == t.node.ID() {
				return nil
			}
			if err := t.node.RequestReport(ctx, m.ID, methodQueryPending, local.Empty{}, &events); err != nil {
				return nil // the status already shows which members are unreachable
			}
			return events
		})
	all := t.PendingDeletionEvents(view) // retain the events of members that have become unreachable
	for _, response := range responses {
		all = append(all, response.Result...)
	}
	t.cachedRefusals.Store(new(stillPending(view, all)))
}

func hasPendingDeletion(view *fsm.View) bool {
	for range view.PendingVersions() {
		return true
	}
	return false
}

// PendingDeletionEvents returns the latest requests for versions that are pending deletion, newest first.
// It combines this node's events with those cached by [Tracker.Refresh].
func (t *Tracker) PendingDeletionEvents(view *fsm.View) []Event {
	all := slices.Collect(t.history.refused.all)
	if cached := t.cachedRefusals.Load(); cached != nil {
		all = append(all, *cached...)
	}
	return stillPending(view, all)
}

// stillPending selects the events that occurred during a deletion that is still pending. It returns the latest one
// for each version, newest first, up to maxPendingEvents.
func stillPending(view *fsm.View, events []Event) []Event {
	last := map[versionName]Event{}
	for _, e := range events {
		name := versionName{e.Key, e.Version}
		key, ok := view.Key(e.Key)
		if !ok || e.At < last[name].At {
			continue
		}
		// DeleteAfter, the scheduled time of destruction, identifies a deletion. An event records the value that its
		// version had at the time, so an event from an earlier deletion that was cancelled does not match.
		if v, ok := view.Version(key.ID, e.Version); ok && v.State == fsm.Pending && v.DeleteAfter == e.DeleteAfter {
			last[name] = e
		}
	}
	sorted := slices.SortedFunc(maps.Values(last), func(a, b Event) int {
		return cmp.Or(cmp.Compare(b.At, a.At), cmp.Compare(a.Key, b.Key), cmp.Compare(a.Version, b.Version))
	})
	return sorted[:min(len(sorted), maxPendingEvents)]
}
