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
	// MethodNotice delivers a notice. By calling it, a member asserts that it runs in the recovered cluster.
	MethodNotice = "recovery.notice"
	// noticesFile contains the notices that this node delivers.
	noticesFile = "recovery-notices"
	// noticeInterval is the time between two deliveries to a lost member.
	noticeInterval = 10 * time.Second
)

// notice is the statement of a recovery or restore with the operators' signatures.
type notice struct {
	Statement []byte         `cbor:"1,keyasint"`
	Approvals []fsm.Approval `cbor:"2,keyasint"`
}

// RunningLostMember is a member that was declared lost, but has proved its key at its last address.
type RunningLostMember struct {
	ID         dkek.NodeID
	Name, Addr string
	FenceErr   error // why the member has not confirmed that it is fenced; nil if it has
}

// Fencer stops the members that a recovery or restore declared lost from continuing as a second cluster. On a
// recovered node it delivers the signed statement to them. On a lost member it verifies that statement and fences the
// node. DESIGN.md explains the checks.
type Fencer struct {
	node               *local.Node
	pinnedOperators    *approval.PinnedOperators
	runningLost        atomic.Pointer[[]RunningLostMember]
	sharedWithSurvivor sync.Map // has a key of type delivery for each notice that a survivor has stored

	mu       sync.Mutex           // guards noticesFile and witnessed
	received map[deliveryKey]bool // the verified notices that declare this node lost, by sender
}

// deliveryKey identifies a statement, and the member that sent or received it.
type deliveryKey struct {
	statement string
	member    dkek.NodeID
}

// NewFencer returns a Fencer that does nothing until it is started.
func NewFencer(n *local.Node) *Fencer {
	f := &Fencer{node: n, received: map[deliveryKey]bool{}}
	f.runningLost.Store(new([]RunningLostMember))
	return f
}

// Start accepts and delivers notices until the node closes.
func (f *Fencer) Start(m *local.Membership, pins *approval.PinnedOperators) {
	f.pinnedOperators = pins
	// A fenced node must respond even while it has no state, as after a restart without a majority.
	handler := func(ctx context.Context, from dkek.Fingerprint, q notice) (local.Empty, error) {
		return local.Empty{}, f.handleNotice(ctx, from, q)
	}
	local.HandleAnyPeer(f.node, MethodNotice, handler)
	f.node.StartChangeLoop(m.State.Watch(fsm.TableRemoved), noticeInterval, func(ctx context.Context) {
		running := f.deliverAll(ctx)
		f.runningLost.Store(&running)
	})
}

// RunningLostMembers returns the lost members that responded to the most recent delivery.
func (f *Fencer) RunningLostMembers() []RunningLostMember { return *f.runningLost.Load() }

// deliverAll delivers each stored notice once, and returns the lost members that run.
func (f *Fencer) deliverAll(ctx context.Context) []RunningLostMember {
	var notices []notice
	if err := readCBORFile(f.node, noticesFile, &notices); err != nil || len(notices) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, f.node.ScaleTimeout(2*peerQueryTimeout))
	defer cancel()
	// The read barrier shows that the recovered cluster runs: a majority of its voters has accepted the new log.
	view, err := f.node.LatestView(ctx)
	if err != nil {
		return nil
	}
	// Concurrently, because the members that an old recovery declared lost can use up the whole timeout.
	running := make([][]RunningLostMember, len(notices))
	var deliveries sync.WaitGroup
	for i, q := range notices {
		deliveries.Go(func() { running[i] = f.deliver(ctx, view, q) })
	}
	deliveries.Wait()
	return slices.Concat(running...)
}

// deliver sends a notice to the members that it removed, and returns those that run. It also shares the notice with
// the other survivors, which received the recovered state without the signatures.
func (f *Fencer) deliver(ctx context.Context, view *fsm.View, q notice) []RunningLostMember {
	var statement fsm.RecoverStatement
	if err := (fsm.Signed{Statement: q.Statement}).DecodeUnverified(&statement); err != nil {
		return nil
	}
	lost := removedByStatement(view, &statement)
	if len(lost) == 0 {
		return nil
	}
	var calls sync.WaitGroup
	for _, m := range survivors(view, &statement) {
		key := deliveryKey{string(q.Statement), m.ID}
		if _, done := f.sharedWithSurvivor.Load(key); done || m.ID == f.node.ID() {
			continue
		}
		calls.Go(func() {
			if err := f.node.CallMember(ctx, m.ID, MethodNotice, q, &local.Empty{}); err == nil {
				f.sharedWithSurvivor.Store(key, true)
			}
		})
	}
	results := make([]RunningLostMember, len(lost))
	for i, m := range lost {
		peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: local.NormaliseAddress(m.Addr)}
		calls.Go(func() {
			err := local.CallWith(ctx, f.node.Server().Peers().CallRemoved, peer, MethodNotice, q, &local.Empty{})
			results[i] = RunningLostMember{ID: m.ID, Name: m.Name, Addr: peer.Addr, FenceErr: err}
		})
	}
	calls.Wait()
	return slices.DeleteFunc(results, func(r RunningLostMember) bool { return r.FenceErr != nil && !isFromRunningPeer(r.FenceErr) })
}

// removedByStatement returns the members that view shows as removed by this statement. The result is empty if the
// statement never took effect, or if a later restore has undone it.
func removedByStatement(view *fsm.View, statement *fsm.RecoverStatement) (lost []*fsm.Removed) {
	for _, id := range statement.Lost {
		if removed, ok := view.Removed(id); ok && removed.Index == statement.Index {
			lost = append(lost, removed)
		}
	}
	return lost
}

// survivors returns the members of view that form the cluster which a statement recovers: the recovering node, and the
// voters that had joined by then and are not declared lost.
func survivors(view *fsm.View, statement *fsm.RecoverStatement) []*fsm.Member {
	return slices.DeleteFunc(local.SortedMembers(view), func(m *fsm.Member) bool {
		survives := m.Voter && m.Added < statement.Index && !slices.Contains(statement.Lost, m.ID)
		return !survives && m.ID != statement.Node
	})
}

// prepareFencing stores the notice of the recovery or restore that this node is carrying out. It also lifts this
// node's own fence, because the operators have now signed that the node continues.
func (s *StoppedNode) prepareFencing(q notice) error {
	if err := storeNotice(s.Node, q); err != nil {
		return err
	}
	return s.Node.Files().Remove(local.FencedFile)
}

// storeNotice adds a verified notice to noticesFile. It replaces a damaged file, which must not prevent a recovery.
func storeNotice(n *local.Node, q notice) error {
	var notices []notice
	if err := readCBORFile(n, noticesFile, &notices); err != nil {
		n.Logger().Warn("recovery: the notices of earlier recoveries are lost", "reason", err)
		notices = nil
	}
	if slices.ContainsFunc(notices, func(old notice) bool { return slices.Equal(old.Statement, q.Statement) }) {
		return nil
	}
	return writeCBORFile(n, noticesFile, append(notices, q))
}

// readCBORFile decodes a CBOR file of the data directory. If the file does not exist, it leaves record unchanged.
func readCBORFile(n *local.Node, name string, record any) error {
	content, err := n.Files().Read(name)
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, record)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read the file %q: %w", name, err)
	}
	return nil
}

func writeCBORFile(n *local.Node, name string, record any) error {
	content, err := local.WireEncoder.Marshal(record)
	if err != nil {
		return err
	}
	return n.Files().Write(name, content)
}
