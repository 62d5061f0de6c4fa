package members

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// MethodBootID asks a node for the random ID that it drew at its start.
	MethodBootID = "member.boot"
	// duplicateProbeTimeout limits the question whether a process answers at an address. It is one dial. A
	// start waits for all of it if the address neither answers nor refuses.
	duplicateProbeTimeout = time.Second
)

// bootID names one process of a node while it runs. It is drawn at every start and never
// stored.
type bootID [16]byte

// RunningTwiceError says that another process runs with this node's key: somebody
// copied its data folder and started the copy too.
type RunningTwiceError struct {
	Addr string // where it answers
	Peer string // address of the member that reached it; "" if this node did
}

func (e *RunningTwiceError) Error() string {
	by := ""
	if e.Peer != "" {
		by = ", says the member at " + e.Peer
	}
	return fmt.Sprintf("node: another process with this node's key answers at %s%s: a data folder and its copy must not run at once; "+
		"stop that process, or remove this node and join again with an empty data folder", e.Addr, by)
}

type bootIDResponse struct {
	BootID bootID `cbor:"1,keyasint"`
}

// HandleBootID tells members, and another process with the same key, which process this is.
func (ms *Manager) HandleBootID() error {
	return ms.node.Server().Peers().Handle(MethodBootID, func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
		return local.WireEncoder.Marshal(bootIDResponse{ms.bootID})
	})
}

// findDuplicateProcess returns the first of these addresses at which another process than boot answers
// with this member's key; "" for none. No answer in time means that there is none: a node must
// be able to start after a kill or a power cut. Another member at one of the former addresses
// does not count either: it has another key.
func (ms *Manager) findDuplicateProcess(ctx context.Context, m MemberIdentity, boot bootID, addrs []string) string {
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(duplicateProbeTimeout))
	defer cancel()
	answers := make([]bool, len(addrs))
	var asking sync.WaitGroup
	for i, addr := range addrs {
		asking.Go(func() {
			var answer bootIDResponse
			err := local.CallWith(ctx, ms.node.Server().Peers().CallAt,
				transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: addr}, MethodBootID, local.Empty{}, &answer)
			answers[i] = err == nil && answer.BootID != boot
		})
	}
	asking.Wait()
	if i := slices.Index(answers, true); i >= 0 {
		return addrs[i]
	}
	return ""
}

// CheckNoDuplicateProcess asks at this node's own addresses, before Raft starts, whether another process
// runs as this node. Two processes would vote twice, and depose each other's leaders for ever.
func (ms *Manager) CheckNoDuplicateProcess(ctx context.Context) error {
	own := MemberIdentity{ms.node.ID(), ms.node.Fingerprint(), ms.node.AdvertiseAddress()}
	before, _ := ms.Directory.selfAtStart()
	addrs := ms.Directory.AddressBook.CandidateAddrs(ms.node.ID(), before.Addr)
	if !slices.Contains(addrs, own.Addr) {
		addrs = append(addrs, own.Addr)
	}
	if addr := ms.findDuplicateProcess(ctx, own, ms.bootID, addrs); addr != "" {
		return &RunningTwiceError{Addr: addr}
	}
	return nil
}

// selfAtStart returns this node's own row as of when it ran last.
func (d *directory) selfAtStart() (MemberIdentity, bool) {
	if list := d.StartupList.Load(); list != nil {
		for _, m := range list.Members {
			if m.Node == d.node.ID() {
				return m, true
			}
		}
	}
	return MemberIdentity{}, false
}

// findInStateOrNewerLists returns the member with this key, from the state or from what this node knew before
// it.
func (d *directory) findInStateOrNewerLists(f dkek.Fingerprint) (MemberIdentity, bool) {
	if m, ok := d.node.View().MemberByFingerprint(f); ok {
		return MemberIdentity{m.ID, m.Fingerprint, m.Addr}, true
	}
	return d.findInNewerLists(func(m MemberIdentity) bool { return m.Fingerprint == f })
}
