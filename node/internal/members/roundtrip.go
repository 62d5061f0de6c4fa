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

	echoEvery = 5 * time.Second
	// echoTimeout does not follow the greatest round trip: the call has to show that this is set too low.
	echoTimeout = 10 * time.Second
	// echoes is how many calls in a row count. The fastest is taken: the others may have waited for a
	// new connection, or for a busy machine.
	echoes = 4
)

// roundTrips are the durations of the last calls that each member answered in a row.
type roundTrips struct {
	mu      sync.Mutex
	last    map[dkek.NodeID][]time.Duration
	refused map[dkek.NodeID]int // how many calls in a row a member did not admit
}

// Distance is the round trip to a member.
type Distance struct {
	MemberIdentity
	RoundTrip time.Duration
}

// measureRoundTrips calls each member every echoEvery. It needs no quorum.
func (ms *Members) measureRoundTrips() {
	local.HandleAnyPeer(ms.node, MethodEcho, func(context.Context, dkek.Fingerprint, local.Empty) (local.Empty, error) {
		return local.Empty{}, nil
	})
	ms.node.StartChangeLoop(nil, echoEvery, func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, echoTimeout)
		defer cancel()
		var asking sync.WaitGroup
		for _, m := range ms.others() {
			asking.Go(func() {
				began := time.Now()
				err := ms.node.CallPeer(ctx, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr},
					MethodEcho, local.Empty{}, &local.Empty{})
				ms.trips.note(m.Node, time.Since(began), err)
			})
		}
		asking.Wait()
	})
}

// others returns the other members. After a start the state stays empty or old until a leader reaches this node:
// then the list in the data folder counts.
func (ms *Members) others() []MemberIdentity {
	list := MemberListOf(ms.node.View()).Members
	if learned := ms.Directory.behind(); learned != nil {
		list = slices.Clone(learned.Members)
	}
	return slices.DeleteFunc(list, func(m MemberIdentity) bool { return m.Node == ms.node.ID() })
}

func (r *roundTrips) note(id dkek.NodeID, took time.Duration, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.last == nil {
		r.last, r.refused = map[dkek.NodeID][]time.Duration{}, map[dkek.NodeID]int{}
	}
	if r.refused[id]++; !errors.Is(err, transport.ErrNotAdmitted) {
		delete(r.refused, id)
	}
	// A member of an earlier version refuses the method, which takes as long.
	if err != nil && !errors.As(err, new(*local.PeerError)) {
		delete(r.last, id)
		return
	}
	all := append(r.last[id], took)
	r.last[id] = all[max(0, len(all)-echoes):]
}

// Distances returns the round trips to the members that have answered the last calls.
func (ms *Members) Distances() (all []Distance) {
	if !ms.node.IsMember() {
		return nil
	}
	others := ms.others()
	ms.trips.mu.Lock()
	defer ms.trips.mu.Unlock()
	for _, m := range others {
		if last := ms.trips.last[m.Node]; len(last) == echoes {
			all = append(all, Distance{m, slices.Min(last).Round(time.Millisecond)})
		}
	}
	return all
}
