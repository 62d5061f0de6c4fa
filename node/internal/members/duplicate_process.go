package members

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// A file lock keeps two processes from using one data directory, but not from using a directory and a
// copy of it. Both would have the same node key. They could vote twice in one Raft term, and would
// keep deposing each other's leaders.
//
// To detect this, each process generates a random boot ID. A starting node requests the boot ID at
// its own current and previous addresses, and refuses to start if it receives a different one. The
// node may be unable to reach the other process, so it also sends its boot ID to the other members,
// which repeat the search; see [Manager.HandlePeerIndex].

const (
	// MethodBootID is the RPC method that returns the boot ID of a process, as a [bootIDResponse].
	MethodBootID = "member.boot"

	// duplicateProbeTimeout limits the search for a duplicate process, which takes one concurrent dial
	// per address. A start is delayed this long if an address neither responds nor refuses the
	// connection.
	duplicateProbeTimeout = time.Second
)

// A bootID identifies one process of a node. It is generated at each start, and is never stored.
type bootID [16]byte

// A RunningTwiceError reports that another process is running with this node's key, because a copy of
// the node's data directory was started as well as the original.
type RunningTwiceError struct {
	Addr string // address at which the other process responded
	Peer string // address of the member that found the other process, or "" if this node did
}

func (e *RunningTwiceError) Error() string {
	reportedBy := ""
	if e.Peer != "" {
		reportedBy = ", according to the member at " + e.Peer
	}
	return fmt.Sprintf(
		"node: another process with this node's key is running at %s%s: "+
			"a data directory and its copy must not be used at the same time; "+
			"stop that process, or "+hints.For(cause.NodeUnusable), e.Addr, reportedBy)
}

// A bootIDResponse is the response of [MethodBootID].
type bootIDResponse struct {
	BootID bootID `cbor:"1,keyasint"`
}

// HandleBootID registers the handler for [MethodBootID]. The handler works before the log is open. Its
// callers are the other members, and processes with this node's own key.
func (m *Manager) HandleBootID() error {
	return m.node.Server().Peers().Handle(MethodBootID,
		func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
			return local.WireEncoder.Marshal(bootIDResponse{m.bootID})
		})
}

// findDuplicateProcess returns the first of addrs at which a process responds with member's key, but
// with a boot ID other than expected. It returns "" if there is none.
//
// A failed call counts as no duplicate. Otherwise a node could not start after a crash or a power
// cut, when nothing responds at its previous address. A call also fails if a different member has
// taken over the address, since that member has a different key.
func (m *Manager) findDuplicateProcess(ctx context.Context, member MemberIdentity, expected bootID,
	addrs []string) string {
	ctx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(duplicateProbeTimeout))
	defer cancel()
	isDuplicate := make([]bool, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		wg.Go(func() {
			// CallAt dials exactly addr, whereas a pooled connection could lead to another address.
			peer := transport.Peer{Fingerprint: transport.Fingerprint(member.Fingerprint), Addr: addr}
			var response bootIDResponse
			err := local.CallWith(ctx, m.node.Server().Peers().CallAt, peer, MethodBootID, local.Empty{}, &response)
			isDuplicate[i] = err == nil && response.BootID != expected
		})
	}
	wg.Wait()

	if i := slices.Index(isDuplicate, true); i >= 0 {
		return addrs[i]
	}
	return ""
}

// CheckNoDuplicateProcess returns a [*RunningTwiceError] if another process responds with this node's
// key at the node's current address or at a previous one in the address book. It must be called before
// the node starts to take part in the log.
func (m *Manager) CheckNoDuplicateProcess(ctx context.Context) error {
	self := MemberIdentity{m.node.ID(), m.node.Fingerprint(), m.node.AdvertiseAddress()}
	// Search the book's addresses for this node, and the address under which the previous run listed it.
	// If that address is unknown, previous.Addr is empty and CandidateAddrs ignores it.
	previous, _ := m.Directory.selfAtStart()
	addrs := m.Directory.AddressBook.CandidateAddrs(m.node.ID(), previous.Addr)
	if !slices.Contains(addrs, self.Addr) {
		addrs = append(addrs, self.Addr)
	}
	if addr := m.findDuplicateProcess(ctx, self, m.bootID, addrs); addr != "" {
		return &RunningTwiceError{Addr: addr}
	}
	return nil
}

// selfAtStart returns this node's own entry in the startup list, the list of members that the node
// saved in its previous run. It returns false if there is no such entry or list, or if the list has
// been discarded because the state has caught up with it.
func (d *directory) selfAtStart() (MemberIdentity, bool) {
	if list := d.StartupList.Load(); list != nil {
		for _, member := range list.Members {
			if member.Node == d.node.ID() {
				return member, true
			}
		}
	}
	return MemberIdentity{}, false
}
