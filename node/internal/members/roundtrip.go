package members

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// MethodEcho is answered at once, with nothing.
	MethodEcho = "member.echo"

	echoInterval = 5 * time.Second
	// echoTimeout does not follow the greatest round trip: the call has to show that this is set too low.
	echoTimeout = 10 * time.Second
	// echoSampleCount is how many calls in a row count. The fastest is taken: the others may have waited for a
	// new connection, or for a busy machine.
	echoSampleCount = 4
)

// roundTripTracker are the durations of the last calls that each member answered in a row.
type roundTripTracker struct {
	mu            sync.Mutex
	samples       map[dkek.NodeID][]time.Duration
	refusalCounts map[dkek.NodeID]int // how many calls in a row a member did not admit
}

// MemberRoundTrip is the round trip to a member.
type MemberRoundTrip struct {
	MemberIdentity
	RoundTrip time.Duration
}

// startRoundTripProbes calls each member every echoInterval. It needs no quorum.
func (ms *Manager) startRoundTripProbes() {
	local.HandleAnyPeer(ms.node, MethodEcho, func(context.Context, dkek.Fingerprint, local.Empty) (local.Empty, error) {
		return local.Empty{}, nil
	})
	ms.node.StartChangeLoop(nil, echoInterval, func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, echoTimeout)
		defer cancel()
		var asking sync.WaitGroup
		for _, m := range ms.otherMembers() {
			asking.Go(func() {
				began := time.Now()
				err := ms.node.CallPeer(ctx, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr},
					MethodEcho, local.Empty{}, &local.Empty{})
				ms.roundTrips.record(m.Node, time.Since(began), err)
			})
		}
		asking.Wait()
	})
}

// otherMembers returns the other members. After a start the state stays empty or old until a leader reaches this node:
// then the list in the data folder counts.
func (ms *Manager) otherMembers() []MemberIdentity {
	list := MemberListOf(ms.node.View()).Members
	if learned := ms.Directory.startupListIfNewer(); learned != nil {
		list = slices.Clone(learned.Members)
	}
	return slices.DeleteFunc(list, func(m MemberIdentity) bool { return m.Node == ms.node.ID() })
}

func (r *roundTripTracker) record(id dkek.NodeID, took time.Duration, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.samples == nil {
		r.samples, r.refusalCounts = map[dkek.NodeID][]time.Duration{}, map[dkek.NodeID]int{}
	}
	if r.refusalCounts[id]++; !errors.Is(err, transport.ErrNotAdmitted) {
		delete(r.refusalCounts, id)
	}
	// A member of an earlier version refuses the method, which takes as long.
	if err != nil && !errors.As(err, new(*local.PeerError)) {
		delete(r.samples, id)
		return
	}
	all := append(r.samples[id], took)
	r.samples[id] = all[max(0, len(all)-echoSampleCount):]
}

// RoundTrips returns the round trips to the members that have answered the last calls.
func (ms *Manager) RoundTrips() (all []MemberRoundTrip) {
	if !ms.node.IsMember() {
		return nil
	}
	others := ms.otherMembers()
	ms.roundTrips.mu.Lock()
	defer ms.roundTrips.mu.Unlock()
	for _, m := range others {
		if last := ms.roundTrips.samples[m.Node]; len(last) == echoSampleCount {
			all = append(all, MemberRoundTrip{m, slices.Min(last).Round(time.Millisecond)})
		}
	}
	return all
}
