package members

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// MethodPeerIndex asks a member for the highest committed entry that it knows the caller to have had.
	MethodPeerIndex = "member.mark"
	// rollbackCheckTimeout is how long a start waits for the other members to say what
	// this node had.
	rollbackCheckTimeout = 3 * time.Second
	// connRefusedGracePeriod is how long a member must refuse connections before a start takes it as not
	// running.
	connRefusedGracePeriod = time.Second
	// PollInterval is the pause before a start asks a silent member again.
	PollInterval = 200 * time.Millisecond
	// minRollbackRetryDelay is the first pause before a running node asks again, and maxRollbackRetryDelay the
	// longest.
	minRollbackRetryDelay = time.Second
	maxRollbackRetryDelay = time.Minute
	// peerIndexFlushInterval is how often peerIndexes are written to disk.
	peerIndexFlushInterval = time.Second
)

// RolledBackError says that this node's data folder is older than what the node
// once had: somebody restored a copy of it.
type RolledBackError struct {
	Last  uint64 // the newest log index in the folder
	Known uint64 // the newest committed entry that this node is known to have had
	Peer  string // the address of the member that remembers it
}

func (e *RolledBackError) Error() string {
	return fmt.Sprintf("node: data folder was rolled back: its log ends at index %d, and this node told %s that it had entry %d: "+
		"a copy of a data folder must not be started; remove this node and join again with an empty one", e.Last, e.Peer, e.Known)
}

// checkRollbackAndDuplicate refuses a log that ends before the member's answer, and a second process of this
// node.
func (a peerIndexResponse) checkRollbackAndDuplicate(last uint64, peer string) error {
	switch {
	case a.DuplicateAddr != "":
		return &RunningTwiceError{Addr: a.DuplicateAddr, Peer: peer}
	case a.Index > last:
		return &RolledBackError{Last: last, Known: a.Index, Peer: peer}
	}
	return nil
}

// PeerIndexRequest is the request of [MethodPeerIndex].
type PeerIndexRequest struct {
	BootID bootID `cbor:"1,keyasint"` // the asking process
}

type peerIndexResponse struct {
	Index         uint64 `cbor:"1,keyasint"`           // 0 if nothing is known
	DuplicateAddr string `cbor:"2,keyasint,omitempty"` // where another process with the same key answers
}

// HandlePeerIndex tells members what this node remembers of them, and whether it reaches another
// process with the caller's key. It needs no state, so that members which all start at the same
// time can answer each other before any of them has a log.
func (ms *Manager) HandlePeerIndex() error {
	return ms.node.Server().Peers().Handle(MethodPeerIndex, func(ctx context.Context, from transport.Fingerprint, body []byte) ([]byte, error) {
		var asked PeerIndexRequest
		if err := local.WireDecoder.Unmarshal(body, &asked); err != nil {
			return nil, &transport.RemoteError{Code: transport.CodeMalformed, Message: "the request cannot be read"}
		}
		var answer peerIndexResponse
		if m, ok := ms.Directory.findInStateOrNewerLists(dkek.Fingerprint(from)); ok {
			answer.Index = ms.PeerIndexes.Get(m.Node)
			answer.DuplicateAddr = ms.findDuplicateProcess(ctx, m, asked.BootID, ms.Directory.AddressBook.CandidateAddrs(m.Node, m.Addr))
		}
		return local.WireEncoder.Marshal(answer)
	})
}

func (ms *Manager) queryPeerIndex(ctx context.Context, m MemberIdentity) (peerIndexResponse, error) {
	var answer peerIndexResponse
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*time.Second))
	defer cancel()
	err := ms.node.CallPeer(ctx, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr},
		MethodPeerIndex, PeerIndexRequest{ms.bootID}, &answer)
	return answer, err
}

// rollbackCheckSet are the members that have said in this boot what this node had. All members are
// asked, since often only the leader remembers. Safe for concurrent use.
type rollbackCheckSet struct {
	mu           sync.Mutex
	responded    map[dkek.NodeID]bool
	startedEmpty bool // this start had no log, and so nothing to have lost
}

func (h *rollbackCheckSet) markResponded(id dkek.NodeID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.responded == nil {
		h.responded = map[dkek.NodeID]bool{}
	}
	h.responded[id] = true
}

func (h *rollbackCheckSet) markStartedEmpty() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.startedEmpty = true
}

// canSkip reports whether a member need not be asked.
func (h *rollbackCheckSet) canSkip(id dkek.NodeID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.startedEmpty || h.responded[id]
}

// rollbackPollResult is what one member said at a start.
type rollbackPollResult struct {
	member      dkek.NodeID
	connRefused bool  // it takes no connection, and is asked again
	startErr    error // what it said is against the start
}

// CheckRollback asks the other members, before Raft starts, what this node had, and whether it
// still is a member. The others may have recovered the cluster without it, and its vote could
// then make a second cluster with other former members that come back. It asks those that were
// members when this node ran last.
//
// It returns when all have answered, or when a majority has and the others are not running, and
// after rollbackCheckTimeout at the latest. So a cluster comes up even if most members are down, or if
// they are started one by one.
func (ms *Manager) CheckRollback(ctx context.Context, last uint64) error {
	if last == 0 {
		ms.rollbackChecks.markStartedEmpty()
		return nil
	}
	others := ms.Directory.OtherMembersAtStart()
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(rollbackCheckTimeout))
	defer cancel()
	answers := make(chan rollbackPollResult)
	for _, m := range others {
		ms.node.Go(func(context.Context) { ms.pollForRollback(ctx, m, last, answers) })
	}
	refusing := map[dkek.NodeID]bool{}
	for answered := 0; answered < len(others) && (answered <= len(others)/2 || answered+len(refusing) < len(others)); {
		select {
		case said := <-answers:
			switch {
			case said.startErr != nil:
				return said.startErr
			case said.connRefused:
				refusing[said.member] = true
			default:
				delete(refusing, said.member)
				answered++
			}
		case <-ctx.Done():
			ms.node.Logger().Warn("starting without having asked all other members whether this data folder was rolled back",
				"answered", answered, "members", len(others))
			return nil
		}
	}
	return nil
}

// pollForRollback asks one member until it answers or ctx ends. A member that refuses connections is
// reported only after connRefusedGracePeriod: it may be starting as well.
func (ms *Manager) pollForRollback(ctx context.Context, m MemberIdentity, last uint64, answers chan<- rollbackPollResult) {
	for began := time.Now(); ; {
		answer, err := ms.queryPeerIndex(ctx, m)
		said := rollbackPollResult{member: m.Node}
		switch {
		case err == nil:
			ms.rollbackChecks.markResponded(m.Node)
			said.startErr = answer.checkRollbackAndDuplicate(last, m.Addr)
		case errors.Is(err, transport.ErrRemoved) && ms.node.FencedErr() == nil: // a fenced node must provide a backup
			said.startErr = fmt.Errorf("node: start refused: %w: %s says so. If this node has run since that one was recovered, "+
				"wipe nothing, and see docs/repair/repair-quorum.md", replog.ErrRemoved, m.Addr)
		default:
			said.connRefused = errors.Is(err, syscall.ECONNREFUSED) && time.Since(began) >= connRefusedGracePeriod
		}
		if err == nil || said.startErr != nil || said.connRefused {
			select {
			case answers <- said:
			case <-ctx.Done():
			}
		}
		if err == nil || said.startErr != nil || !wait.Sleep(ctx, PollInterval) {
			return
		}
	}
}

// CheckRollbackWith asks a member for this node's index before its first entries or vote are taken, if it has
// not answered yet. What it sends may be what this node had lost, and afterwards nothing would
// show the loss. If the member does not answer, its entries are taken anyway: a cluster must be
// able to start without the answer.
func (ms *Manager) CheckRollbackWith(from raft.ServerID, last func() uint64) error {
	m, ok := ms.Directory.memberByServerID(from)
	if !ok || ms.rollbackChecks.canSkip(m.Node) {
		return nil
	}
	answer, err := ms.queryPeerIndex(ms.node.Context(), m)
	if err != nil {
		ms.node.Logger().Warn("entries are taken from a member that has not said whether this data folder was rolled back", "member", m.Addr, "reason", err)
		return nil
	}
	ms.rollbackChecks.markResponded(m.Node)
	return answer.checkRollbackAndDuplicate(last(), m.Addr)
}

// startPeerIndexLoops keeps asking the members that have not answered in this boot. When they do, it may
// be too late: others may have sent this node what it had lost, and nothing shows the loss any
// more. It also writes to disk what this node learns of the others.
func (ms *Manager) startPeerIndexLoops(log replog.Log) {
	ms.node.Go(func(ctx context.Context) {
		select {
		case <-log.Started():
		case <-ctx.Done():
		}
		for pause := minRollbackRetryDelay; ms.retryRollbackChecks(ctx, log) && wait.Sleep(ctx, pause); pause = min(2*pause, maxRollbackRetryDelay) {
		}
	})
	ms.node.StartChangeLoop(nil, peerIndexFlushInterval, func(context.Context) { ms.pruneAndFlushPeerIndexes() })
}

// retryRollbackChecks asks each member that has not answered yet, and reports whether any is left.
func (ms *Manager) retryRollbackChecks(ctx context.Context, log replog.Log) bool {
	left := false
	for m := range ms.node.View().Members() {
		if m.ID == ms.node.ID() || ms.rollbackChecks.canSkip(m.ID) {
			continue
		}
		answer, err := ms.queryPeerIndex(ctx, MemberIdentity{m.ID, m.Fingerprint, m.Addr})
		if err != nil {
			left = true
			continue
		}
		ms.rollbackChecks.markResponded(m.ID)
		// The end of the log is read after the answer: what this node has sent since its start
		// is in its log by then.
		if err := answer.checkRollbackAndDuplicate(log.Stats().LastIndex, m.Addr); err != nil {
			ms.node.StopWithError(err)
			return false
		}
	}
	return left
}

func (ms *Manager) pruneAndFlushPeerIndexes() {
	view := ms.node.View()
	ms.PeerIndexes.deleteFunc(func(id dkek.NodeID) bool { _, removed := view.Removed(id); return removed })
	if err := ms.PeerIndexes.SavePending(); err != nil {
		ms.node.Logger().Error("members: what the other members have could not be saved", "reason", err)
	}
}

// OtherMembersAtStart returns the other members as of when this node ran last.
func (d *directory) OtherMembersAtStart() []MemberIdentity {
	var others []MemberIdentity
	if list := d.StartupList.Load(); list != nil {
		for _, m := range list.Members {
			if m.Node != d.node.ID() {
				others = append(others, m)
			}
		}
		return others
	}
	for _, s := range d.trustedSeedNodes() {
		if m, ok := s.identity(); ok {
			others = append(others, m)
		}
	}
	return others
}
