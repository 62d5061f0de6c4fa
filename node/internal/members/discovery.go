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

const (
	// MethodListMembers asks a member for its [MemberList].
	MethodListMembers = "member.list"
	// discoveryInterval limits how often calls of unknown peers make this node ask who is a member.
	discoveryInterval = 2 * time.Second
	// reportedListTTL is how long this node believes in members that are not in its state.
	reportedListTTL = time.Minute
)

// MemberList has the members as of a log index.
type MemberList struct {
	Index   uint64           `cbor:"1,keyasint"`
	Members []MemberIdentity `cbor:"2,keyasint"`
}

// MemberIdentity is what it takes to reach a member and to recognise it.
type MemberIdentity struct {
	Node        dkek.NodeID      `cbor:"1,keyasint"`
	Fingerprint dkek.Fingerprint `cbor:"2,keyasint"`
	Addr        string           `cbor:"3,keyasint"`
}

// startMemberDiscovery keeps a node that was away for long from being cut off. When a peer with an
// unknown fingerprint calls it, the node asks the members that it knows who is a member now.
// What a majority of them says is believed for reportedListTTL, in which the node's own log can
// catch up. A single member that lies is not believed, unless there is no other. A node with no
// known member left must join again by token.
func (ms *Manager) startMemberDiscovery() {
	local.Handle(ms.node, MethodListMembers, func(context.Context, *fsm.Member, local.Empty) (MemberList, error) {
		return MemberListOf(ms.node.View()), nil
	})
	ms.node.Go(func(ctx context.Context) {
		for {
			select {
			case <-ctx.Done():
				return
			case <-ms.Directory.unknownPeerSeen:
			}
			if heard := ms.discoverMembers(ctx); len(heard.Members) > 0 {
				ms.Directory.reportedList.Store(&heard)
				ms.node.Go(func(ctx context.Context) { ms.expireReportedList(ctx, &heard) })
			}
			if !wait.Sleep(ctx, discoveryInterval) {
				return
			}
		}
	})
}

// expireReportedList ends the belief in a list after reportedListTTL. That cuts the connections of its members, and
// one of them may be sending a snapshot that takes longer. So during a snapshot the others are asked again in time.
func (ms *Manager) expireReportedList(ctx context.Context, heard *MemberList) {
	defer ms.Directory.reportedList.CompareAndSwap(heard, nil)
	for began := time.Now(); time.Since(began) < reportedListTTL && wait.Sleep(ctx, discoveryInterval) && ms.Directory.reportedList.Load() == heard; {
		if _, receiving := ms.node.SnapshotProgress(ms.node.ID()); receiving && time.Since(began) >= reportedListTTL/2 {
			ms.Directory.SignalUnknownPeer()
		}
	}
}

func MemberListOf(view *fsm.View) MemberList {
	list := MemberList{Index: view.Index()}
	for m := range view.Members() {
		list.Members = append(list.Members, MemberIdentity{m.ID, m.Fingerprint, m.Addr})
	}
	return list
}

// discoverMembers returns the members that a majority of the other members names and that this
// node's state does not know. Their index is that of the oldest answer: when the state has come
// as far, it counts instead.
func (ms *Manager) discoverMembers(ctx context.Context) MemberList {
	view, asked := ms.node.View(), ms.otherMembers()
	named, oldest := map[MemberIdentity]int{}, uint64(math.MaxUint64)
	for _, m := range asked {
		peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr}
		var list MemberList
		call, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*time.Second))
		err := ms.node.CallPeer(call, peer, MethodListMembers, local.Empty{}, &list)
		cancel()
		if err != nil || len(list.Members) > fsm.MaxVoters+fsm.MaxNonvoters {
			continue
		}
		oldest = min(oldest, list.Index)
		once := map[MemberIdentity]bool{} // a member counts once, even if it names one several times
		for _, one := range list.Members {
			if !once[one] {
				once[one] = true
				named[one]++
			}
		}
	}
	heard := MemberList{Index: oldest}
	for one, times := range named {
		if _, known := view.MemberByFingerprint(one.Fingerprint); !known && times > len(asked)/2 {
			heard.Members = append(heard.Members, one)
		}
	}
	return heard
}

// findInNewerLists finds a member among those that others have just named, or that this node has written
// down while its state is behind them.
func (d *directory) findInNewerLists(is func(MemberIdentity) bool) (MemberIdentity, bool) {
	for _, list := range []*MemberList{d.reportedList.Load(), d.startupListIfNewer()} {
		if list == nil || d.node.View().Index() >= list.Index {
			continue
		}
		if i := slices.IndexFunc(list.Members, is); i >= 0 {
			return list.Members[i], true
		}
	}
	return MemberIdentity{}, false
}

// startupListIfNewer returns the written list of members while this node's state is older than the list;
// else nil.
func (d *directory) startupListIfNewer() *MemberList {
	list := d.StartupList.Load()
	if list != nil && d.node.View().Index() >= list.Index {
		d.StartupList.CompareAndSwap(list, nil)
		return nil
	}
	return list
}

// SignalUnknownPeer records that an unknown peer called.
func (d *directory) SignalUnknownPeer() {
	select {
	case d.unknownPeerSeen <- struct{}{}:
	default:
	}
}

func (d *directory) isInNewerLists(f transport.Fingerprint) bool {
	_, ok := d.findInNewerLists(func(m MemberIdentity) bool { return m.Fingerprint == dkek.Fingerprint(f) })
	return ok
}
