package members

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

// This file implements member discovery, which keeps a node from being cut off after a long outage.
//
// A node admits only the peers that it knows to be members. If the current leader joined while the
// node was down, the node refuses that leader, and so never receives the log entry that added it.
// When an unknown peer connects, the node therefore requests the member list from the members that
// it does know. If a majority of them lists a member that the node does not know, that member goes on
// the reported list. The node admits the members on this list for a limited time, during which its
// copy of the replicated state can catch up.
//
// A single malicious member cannot add a key in this way, unless it is the only other member that
// the node knows. If none of the known members is left, the node must join again with a join token.

const (
	// MethodListMembers is the RPC method that returns a member's [MemberList].
	MethodListMembers = "member.list"

	// discoveryInterval is the shortest time between two rounds of discovery. It limits the work
	// that unknown peers can cause.
	discoveryInterval = 2 * time.Second

	// reportedListTTL is how long a reported list remains valid.
	reportedListTTL = time.Minute
)

// A MemberList lists members of the cluster as of a log index.
type MemberList struct {
	Index   uint64           `cbor:"1,keyasint"`
	Members []MemberIdentity `cbor:"2,keyasint"`
}

// A MemberIdentity holds what is needed to dial a member and to authenticate it.
type MemberIdentity struct {
	Node        dkek.NodeID      `cbor:"1,keyasint"`
	Fingerprint dkek.Fingerprint `cbor:"2,keyasint"` // of the member's node key
	Addr        string           `cbor:"3,keyasint"` // host:port
}

// transportPeer returns the member's key and address in the form that package transport dials.
func (m MemberIdentity) transportPeer() transport.Peer {
	return transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr}
}

// startMemberDiscovery registers the handler for [MethodListMembers], and starts a goroutine that
// runs a round of discovery when [directory.SignalUnknownPeer] is called. Calls that arrive during a
// round, or within [discoveryInterval] after it, together cause one more round.
func (m *Manager) startMemberDiscovery() {
	local.Handle(m.node, MethodListMembers, func(context.Context, *fsm.Member, local.Empty) (MemberList, error) {
		return MemberListOf(m.node.View()), nil
	})
	m.node.Go(func(ctx context.Context) {
		for {
			select {
			case <-ctx.Done():
				return
			case <-m.Directory.unknownPeerSeen:
			}
			if reported := m.discoverMembers(ctx); len(reported.Members) > 0 {
				m.Directory.reportedList.Store(&reported)
				m.node.Go(func(ctx context.Context) { m.expireReportedList(ctx, &reported) })
			}
			if !wait.Sleep(ctx, discoveryInterval) {
				return
			}
		}
	})
}

// expireReportedList waits for [reportedListTTL] and then removes reported from the directory. It
// returns early if ctx is done, or if a newer list has replaced reported.
//
// Once the list has expired, the peers that were admitted only because of it are disconnected, by the
// periodic sweep in [Manager.disconnectRemovedLoop]. That would abort a Raft snapshot that takes such a
// peer longer than the TTL to send. While a snapshot is arriving, expireReportedList therefore triggers
// a new round of discovery in the second half of the TTL, so that the list is renewed.
func (m *Manager) expireReportedList(ctx context.Context, reported *MemberList) {
	defer m.Directory.reportedList.CompareAndSwap(reported, nil)
	start := time.Now()
	for time.Since(start) < reportedListTTL {
		if !wait.Sleep(ctx, discoveryInterval) || m.Directory.reportedList.Load() != reported {
			return
		}
		_, receiving := m.node.SnapshotProgress(m.node.ID())
		if receiving && time.Since(start) >= reportedListTTL/2 {
			m.Directory.SignalUnknownPeer()
		}
	}
}

// MemberListOf returns the members in view, together with the log index of view.
func MemberListOf(view *fsm.View) MemberList {
	list := MemberList{Index: view.Index()}
	for member := range view.Members() {
		list.Members = append(list.Members, MemberIdentity{member.ID, member.Fingerprint, member.Addr})
	}
	return list
}

// discoverMembers requests the member list from each other member, and returns the new reported list.
// A candidate for that list is a member whose key is missing from this node's state, and that a
// majority of the queried members lists with the same ID, key and address.
//
// A candidate may be new, but it may also have been removed, and be listed only by members that lag
// behind this node. To tell the two apart, each response carries the log index of its list. The
// candidate's confirmed index is the highest index that a majority has reached while listing it. For
// example, if four members are queried, and they list the candidate at the indexes 5, 7, 8 and 900, then
// three have reached 7. One liar among them cannot move the result outside the honest range. The
// candidate is accepted only if its confirmed index is ahead of this node's state.
//
// The Index of the result is the lowest confirmed index of the accepted candidates. Once the state has
// reached that index, the directory ignores the list.
func (m *Manager) discoverMembers(ctx context.Context) MemberList {
	view := m.node.View()
	others := m.otherMembers()
	votes := m.pollMemberLists(ctx, others)

	majority := len(others)/2 + 1
	reported := MemberList{Index: math.MaxUint64} // lowered by each accepted candidate
	for member, indexes := range votes {
		if _, known := view.MemberByFingerprint(member.Fingerprint); known || len(indexes) < majority {
			continue
		}
		slices.Sort(indexes)
		if confirmedIndex := indexes[len(indexes)-majority]; confirmedIndex > view.Index() {
			reported.Members = append(reported.Members, member)
			reported.Index = min(reported.Index, confirmedIndex)
		}
	}
	return reported
}

// pollMemberLists requests the member list from each of others. For each listed member, it returns the
// log indexes of the responses that list that member. Failed calls and implausibly long lists are ignored.
func (m *Manager) pollMemberLists(ctx context.Context, others []MemberIdentity) map[MemberIdentity][]uint64 {
	votes := map[MemberIdentity][]uint64{}
	for _, other := range others {
		var list MemberList
		callCtx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(memberCallTimeout))
		err := m.node.CallPeer(callCtx, other.transportPeer(), MethodListMembers, local.Empty{}, &list)
		cancel()
		if err != nil || len(list.Members) > fsm.MaxVoters+fsm.MaxNonvoters {
			continue
		}

		counted := map[MemberIdentity]bool{} // repeating an entry must not earn it more votes
		for _, member := range list.Members {
			if !counted[member] {
				counted[member] = true
				votes[member] = append(votes[member], list.Index)
			}
		}
	}
	return votes
}

// SignalUnknownPeer requests a round of member discovery. It does not block.
func (d *directory) SignalUnknownPeer() {
	select {
	case d.unknownPeerSeen <- struct{}{}:
	default:
	}
}
