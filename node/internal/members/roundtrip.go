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

// Each node periodically sends an empty RPC, an echo, to every other member. The measured round-trip
// times let the node's status warn of members that are too far away for the configured timeouts. The
// echoes also reveal members that refuse to admit this node; see [Manager.stepDownIfRefused].

const (
	// MethodEcho is the RPC method of an echo. It returns an empty response at once.
	MethodEcho = "member.echo"

	// echoInterval is how often each member is sent an echo.
	echoInterval = 5 * time.Second

	// echoTimeout limits an echo. Unlike most RPC timeouts, it is not scaled by the configured round-trip
	// time, because an echo must succeed even if that setting is too low.
	echoTimeout = 10 * time.Second

	// echoSampleCount is the number of consecutive echoes from which a round-trip time is derived. The
	// fastest is used, since the others may have waited for a new connection or for a busy machine.
	echoSampleCount = 4
)

// A roundTripTracker records the results of the latest echoes to each member. The zero value is ready
// to use, and is safe for concurrent use.
type roundTripTracker struct {
	mu sync.Mutex

	// samples has the durations of up to echoSampleCount of the latest echoes, oldest first. An echo
	// without a response clears the member's samples.
	samples map[dkek.NodeID][]time.Duration

	// refusalCounts has the number of consecutive echoes, up to the latest, for which the member was
	// running but did not admit this node.
	refusalCounts map[dkek.NodeID]int
}

// A MemberRoundTrip is a member and the measured round-trip time to it.
type MemberRoundTrip struct {
	MemberIdentity
	RoundTrip time.Duration
}

// startRoundTripProbes registers the handler for [MethodEcho], and starts sending echoes to the other
// members. Neither needs a quorum.
func (m *Manager) startRoundTripProbes() {
	local.HandleAnyPeer(m.node, MethodEcho, func(context.Context, dkek.Fingerprint, local.Empty) (local.Empty, error) {
		return local.Empty{}, nil
	})
	m.node.StartChangeLoop(nil /* periodic only */, echoInterval, func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, echoTimeout)
		defer cancel()
		var wg sync.WaitGroup
		for _, member := range m.otherMembers() {
			wg.Go(func() {
				start := time.Now()
				err := m.node.CallPeer(ctx, member.transportPeer(), MethodEcho, local.Empty{}, &local.Empty{})
				m.roundTrips.record(member.Node, time.Since(start), err)
			})
		}
		wg.Wait()
	})
}

// otherMembers returns the members other than this node. After a restart, the state can be empty or
// stale until a leader reaches this node. In that case, the result comes from the list that the node
// saved in its previous run.
func (m *Manager) otherMembers() []MemberIdentity {
	members := MemberListOf(m.node.View()).Members
	if startupList := m.Directory.startupListIfNewer(); startupList != nil {
		members = slices.Clone(startupList.Members)
	}
	return slices.DeleteFunc(members, func(member MemberIdentity) bool { return member.Node == m.node.ID() })
}

// record records the duration and the error of one echo to a member.
func (r *roundTripTracker) record(id dkek.NodeID, elapsed time.Duration, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.samples == nil {
		r.samples = map[dkek.NodeID][]time.Duration{}
		r.refusalCounts = map[dkek.NodeID]int{}
	}
	if errors.Is(err, transport.ErrNotAdmitted) {
		r.refusalCounts[id]++
	} else {
		delete(r.refusalCounts, id)
	}

	// An error response is a valid sample too, since it also takes one round trip.
	var peerErr *local.PeerError
	if err != nil && !errors.As(err, &peerErr) {
		delete(r.samples, id)
		return
	}
	samples := append(r.samples[id], elapsed)
	r.samples[id] = samples[max(0, len(samples)-echoSampleCount):]
}

// RoundTrips returns the round-trip time, rounded to a millisecond, to each other member that has
// responded to all of the last [echoSampleCount] echoes.
func (m *Manager) RoundTrips() (trips []MemberRoundTrip) {
	if !m.node.IsMember() {
		return nil
	}
	others := m.otherMembers()
	m.roundTrips.mu.Lock()
	defer m.roundTrips.mu.Unlock()
	for _, member := range others {
		if samples := m.roundTrips.samples[member.Node]; len(samples) == echoSampleCount {
			trips = append(trips, MemberRoundTrip{member, slices.Min(samples).Round(time.Millisecond)})
		}
	}
	return trips
}
