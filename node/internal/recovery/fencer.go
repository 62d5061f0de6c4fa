package recovery

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// MethodNotice is the RPC method that delivers a notice of a recovery or restore (see [Fencer]). By
	// calling it, a member asserts that it is running in the recovered cluster.
	MethodNotice = "recovery.notice"

	// noticesFile is the name of the file that lists the notices which this node delivers.
	noticesFile = "recovery-notices"

	// noticeInterval is how often the notices are delivered.
	noticeInterval = 10 * time.Second
)

// A notice is the evidence that the operators approved a recovery or restore by release 0.8.0 or older. Later restores
// have a [SignedRestore] instead. The statement names the lost members, the node that made the plan, and the log index
// at which the recovered cluster's log begins.
type notice struct {
	Statement []byte         `cbor:"1,keyasint"` // the encoded [fsm.RecoverStatement]
	Approvals []fsm.Approval `cbor:"2,keyasint"` // the operators' signatures of Statement
}

// A RunningLostMember is a member that was declared lost, but has proved possession of its node key at
// its last known address.
type RunningLostMember struct {
	ID         dkek.NodeID
	Name, Addr string
	FenceErr   error // the error from delivering the notice; nil if the member confirmed that it is fenced
}

// A Fencer stops the members that a recovery or restore declared lost from continuing as a second
// cluster. Such members may merely have been unreachable. If they came back, they would keep serving
// clients whose access the recovered cluster has revoked.
//
// Every node runs a Fencer, which has two roles:
//
//   - On a survivor, a member that continues in the recovered cluster, it periodically sends the lost
//     members a [notice]. This file implements that role.
//   - On a lost member, it verifies such notices and fences the node, which then refuses key operations
//     and changes. See [Fencer.handleNotice].
type Fencer struct {
	node            *local.Node
	network         transport.Network                   // carries the notices of restores
	pinnedOperators *approval.PinnedOperators           // set by Start
	runningLost     atomic.Pointer[[]RunningLostMember] // result of the last round of deliveries

	// sharedWithSurvivor is a set of deliveryKey values. It records which survivors have accepted which
	// notices from this node, so that these are not sent again.
	sharedWithSurvivor sync.Map

	mu       sync.Mutex           // guards received, and serialises updates of noticesFile
	received map[deliveryKey]bool // verified notices that declare this node lost, with their senders
}

// A deliveryKey identifies a notice together with the member that sent or received it.
type deliveryKey struct {
	statement string // the notice's encoded statement
	member    dkek.NodeID
}

// NewFencer returns a Fencer that is idle until [Fencer.Start] is called.
func NewFencer(n *local.Node, network transport.Network) *Fencer {
	f := &Fencer{node: n, network: network, received: map[deliveryKey]bool{}}
	f.runningLost.Store(new([]RunningLostMember))
	return f
}

// Start registers the handler for [MethodNotice], and starts a goroutine that delivers this node's
// notices until the node closes.
func (f *Fencer) Start(membership *local.Membership, operators *approval.PinnedOperators) {
	f.pinnedOperators = operators

	// The handler accepts peers that the state does not list, because a fenced node must respond even
	// while it has no state, as after a restart without a quorum.
	handler := func(ctx context.Context, from dkek.Fingerprint, msg notice) (local.Empty, error) {
		return local.Empty{}, f.handleNotice(ctx, from, msg)
	}
	local.HandleAnyPeer(f.node, MethodNotice, handler)

	f.node.StartChangeLoop(membership.State.Watch(fsm.TableRemoved), noticeInterval, func(ctx context.Context) {
		running := f.deliverAll(ctx)
		running = append(running, f.deliverRestores(ctx)...)
		f.runningLost.Store(&running)
		for _, m := range running {
			if err := f.node.RecordSplitMember(m.ID); err != nil {
				f.node.Logger().Warn("cannot record that a lost member is running, will retry", "member", m.Name,
					"error", err)
			}
		}
	})
}

// RunningLostMembers returns the lost members that responded in the last round of deliveries.
func (f *Fencer) RunningLostMembers() []RunningLostMember { return *f.runningLost.Load() }

// deliverAll delivers each stored notice once, and returns the lost members that responded. It delivers
// nothing if the notices cannot be read, or if this node's cluster has no quorum.
func (f *Fencer) deliverAll(ctx context.Context) []RunningLostMember {
	var notices []notice
	if err := readCBORFile(f.node, noticesFile, &notices); err != nil || len(notices) == 0 {
		return nil
	}
	// The timeout covers two steps: the read below, and the deliveries.
	ctx, cancel := context.WithTimeout(ctx, f.node.ScaleTimeout(2*peerQueryTimeout))
	defer cancel()

	// Sending a notice asserts that the recovered cluster is running. LatestView confirms that, because
	// it succeeds only if a majority of the voters has accepted the new log.
	view, err := f.node.LatestView(ctx)
	if err != nil {
		return nil
	}

	// The notices are delivered concurrently. Otherwise an unreachable member that an old recovery
	// declared lost could use up the whole timeout.
	running := make([][]RunningLostMember, len(notices))
	var wg sync.WaitGroup
	for i, msg := range notices {
		wg.Go(func() { running[i] = f.deliver(ctx, view, msg) })
	}
	wg.Wait()
	return slices.Concat(running...)
}

// deliver sends msg to the members that its statement removed, and returns those that responded.
//
// It also sends msg to the other survivors, so that they can deliver it too. A lost member fences itself
// only once a majority of the survivors has sent it the notice. After a recovery, however, only the node
// that carried out the plan has the notice. The others received the new state as a snapshot, which does not
// contain the signatures.
func (f *Fencer) deliver(ctx context.Context, view *fsm.View, msg notice) []RunningLostMember {
	// The signatures were verified before the notice was stored. The file can also have entries that are not notices.
	var statement fsm.RecoverStatement
	if err := (fsm.Signed{Statement: msg.Statement}).DecodeUnverified(&statement); err != nil {
		return nil
	}
	lost := removedByStatement(view, &statement)
	if len(lost) == 0 {
		return nil
	}

	var wg sync.WaitGroup
	for _, m := range survivors(view, &statement) {
		key := deliveryKey{string(msg.Statement), m.ID}
		if _, shared := f.sharedWithSurvivor.Load(key); shared || m.ID == f.node.ID() {
			continue
		}
		wg.Go(func() {
			err := f.node.CallMember(ctx, m.ID, MethodNotice, msg, &local.Empty{})
			if err != nil {
				return // the next round retries
			}
			f.sharedWithSurvivor.Store(key, true)
		})
	}
	results := make([]RunningLostMember, len(lost))
	for i, m := range lost {
		peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: local.NormaliseAddress(m.Addr)}
		wg.Go(func() {
			// CallRemoved uses a connection for this call only, so m gains no access to this node.
			err := local.CallWith(ctx, f.node.Server().Peers().CallRemoved, peer, MethodNotice, msg, &local.Empty{})
			results[i] = RunningLostMember{ID: m.ID, Name: m.Name, Addr: peer.Addr, FenceErr: err}
		})
	}
	wg.Wait()

	// Omit the members that could not be reached.
	return slices.DeleteFunc(results, func(r RunningLostMember) bool {
		return r.FenceErr != nil && !isFromRunningPeer(r.FenceErr)
	})
}

// removedByStatement returns the members that view shows as removed by statement, that is, at the
// statement's log index. The result is empty if the statement never took effect, or if a later restore
// has undone it.
func removedByStatement(view *fsm.View, statement *fsm.RecoverStatement) (lost []*fsm.Removed) {
	for _, id := range statement.Lost {
		if removed, ok := view.Removed(id); ok && removed.Index == statement.Index {
			lost = append(lost, removed)
		}
	}
	return lost
}

// survivors returns the members in view that form the recovered cluster according to statement. They
// are the node that made the plan, and the voters that joined before the recovery and are not lost.
func survivors(view *fsm.View, statement *fsm.RecoverStatement) []*fsm.Member {
	return slices.DeleteFunc(local.SortedMembers(view), func(m *fsm.Member) bool {
		// m.Added is the log index of the join, and statement.Index that of the recovery.
		isSurvivingVoter := m.Voter && m.Added < statement.Index && !slices.Contains(statement.Lost, m.ID)
		survives := isSurvivingVoter || m.ID == statement.Node
		return !survives
	})
}

// storeNotice adds a verified notice to noticesFile, unless its statement is already there. It
// overwrites a damaged file, because that must not prevent a recovery.
func storeNotice(n *local.Node, msg notice) error {
	var notices []notice
	if err := readCBORFile(n, noticesFile, &notices); err != nil {
		n.Logger().Warn("recovery: cannot read the record of earlier recoveries, "+
			"so this node can no longer notify the members that they declared lost: "+
			"make sure that those members never start again", "reason", err)
		notices = nil
	}
	if slices.ContainsFunc(notices, func(stored notice) bool { return slices.Equal(stored.Statement, msg.Statement) }) {
		return nil
	}
	return writeCBORFile(n, noticesFile, append(notices, msg))
}

// readCBORFile decodes the named file in the data directory into the value that v points to. If the file
// does not exist, it leaves that value unchanged and returns nil.
func readCBORFile(n *local.Node, name string, v any) error {
	content, err := n.Files().Read(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read the file %q: %w", name, err)
	}
	if err := local.WireDecoder.Unmarshal(content, v); err != nil {
		return fmt.Errorf("read the file %q: %w", name, err)
	}
	return nil
}

// writeCBORFile writes the CBOR encoding of v to the named file in the data directory.
func writeCBORFile(n *local.Node, name string, v any) error {
	content, err := local.WireEncoder.Marshal(v)
	if err != nil {
		return err
	}
	return n.Files().Write(name, content)
}
