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
	// startTimeout is how long a start waits for the other members to say what
	// this node had.
	startTimeout = 3 * time.Second
	// refusedFor is how long a member must refuse connections before a start takes it as not
	// running.
	refusedFor = time.Second
	// AskEvery is the pause before a start asks a silent member again.
	AskEvery = 200 * time.Millisecond
	// firstAskPause is the first pause before a running node asks again, and maxAskPause the
	// longest.
	firstAskPause = time.Second
	maxAskPause   = time.Minute
	// peerIndexesInterval is how often peerIndexes are written to disk.
	peerIndexesInterval = time.Second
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

// against refuses a log that ends before the member's answer, and a second process of this
// node.
func (a peerIndexAnswer) against(last uint64, peer string) error {
	switch {
	case a.Elsewhere != "":
		return &RunningTwiceError{Addr: a.Elsewhere, Peer: peer}
	case a.Index > last:
		return &RolledBackError{Last: last, Known: a.Index, Peer: peer}
	}
	return nil
}

// PeerIndexQuestion is the request of [MethodPeerIndex].
type PeerIndexQuestion struct {
	Boot bootID `cbor:"1,keyasint"` // the asking process
}

type peerIndexAnswer struct {
	Index     uint64 `cbor:"1,keyasint"`           // 0 if nothing is known
	Elsewhere string `cbor:"2,keyasint,omitempty"` // where another process with the same key answers
}

// AnswerPeerIndexes tells members what this node remembers of them, and whether it reaches another
// process with the caller's key. It needs no state, so that members which all start at the same
// time can answer each other before any of them has a log.
func (ms *Members) AnswerPeerIndexes() error {
	return ms.node.Server().Peers().Handle(MethodPeerIndex, func(ctx context.Context, from transport.Fingerprint, body []byte) ([]byte, error) {
		var asked PeerIndexQuestion
		if err := local.WireDecoder.Unmarshal(body, &asked); err != nil {
			return nil, &transport.RemoteError{Code: transport.CodeMalformed, Message: "the request cannot be read"}
		}
		var answer peerIndexAnswer
		if m, ok := ms.Directory.memberOf(dkek.Fingerprint(from)); ok {
			answer.Index = ms.PeerIndexes.Of(m.Node)
			answer.Elsewhere = ms.answersAs(ctx, m, asked.Boot, ms.Directory.Book.Where(m.Node, m.Addr))
		}
		return local.WireEncoder.Marshal(answer)
	})
}

func (ms *Members) askPeerIndex(ctx context.Context, m MemberIdentity) (peerIndexAnswer, error) {
	var answer peerIndexAnswer
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*time.Second))
	defer cancel()
	err := ms.node.CallPeer(ctx, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr},
		MethodPeerIndex, PeerIndexQuestion{ms.boot}, &answer)
	return answer, err
}

// peerIndexAnswers are the members that have said in this boot what this node had. All members are
// asked, since often only the leader remembers. Safe for concurrent use.
type peerIndexAnswers struct {
	mu      sync.Mutex
	members map[dkek.NodeID]bool
	nothing bool // this start had no log, and so nothing to have lost
}

func (h *peerIndexAnswers) note(id dkek.NodeID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.members == nil {
		h.members = map[dkek.NodeID]bool{}
	}
	h.members[id] = true
}

func (h *peerIndexAnswers) isNew() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.nothing = true
}

// has reports whether a member need not be asked.
func (h *peerIndexAnswers) has(id dkek.NodeID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.nothing || h.members[id]
}

// remembered is what one member said at a start.
type remembered struct {
	by      dkek.NodeID
	refuses bool  // it takes no connection, and is asked again
	err     error // what it said is against the start
}

// CheckRollback asks the other members, before Raft starts, what this node had, and whether it
// still is a member. The others may have recovered the cluster without it, and its vote could
// then make a second cluster with other former members that come back. It asks those that were
// members when this node ran last.
//
// It returns when all have answered, or when a majority has and the others are not running, and
// after startTimeout at the latest. So a cluster comes up even if most members are down, or if
// they are started one by one.
func (ms *Members) CheckRollback(ctx context.Context, last uint64) error {
	if last == 0 {
		ms.peerIndexAnswers.isNew()
		return nil
	}
	others := ms.Directory.OthersBefore()
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(startTimeout))
	defer cancel()
	answers := make(chan remembered)
	for _, m := range others {
		ms.node.Go(func(context.Context) { ms.keepAsking(ctx, m, last, answers) })
	}
	refusing := map[dkek.NodeID]bool{}
	for answered := 0; answered < len(others) && (answered <= len(others)/2 || answered+len(refusing) < len(others)); {
		select {
		case said := <-answers:
			switch {
			case said.err != nil:
				return said.err
			case said.refuses:
				refusing[said.by] = true
			default:
				delete(refusing, said.by)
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

// keepAsking asks one member until it answers or ctx ends. A member that refuses connections is
// reported only after refusedFor: it may be starting as well.
func (ms *Members) keepAsking(ctx context.Context, m MemberIdentity, last uint64, answers chan<- remembered) {
	for began := time.Now(); ; {
		answer, err := ms.askPeerIndex(ctx, m)
		said := remembered{by: m.Node}
		switch {
		case err == nil:
			ms.peerIndexAnswers.note(m.Node)
			said.err = answer.against(last, m.Addr)
		case errors.Is(err, transport.ErrRemoved) && ms.node.FencedErr() == nil: // a fenced node must provide a backup
			said.err = fmt.Errorf("node: start refused: %w: %s says so. If this node has run since that one was recovered, "+
				"wipe nothing, and see docs/repair/repair-quorum.md", replog.ErrRemoved, m.Addr)
		default:
			said.refuses = errors.Is(err, syscall.ECONNREFUSED) && time.Since(began) >= refusedFor
		}
		if err == nil || said.err != nil || said.refuses {
			select {
			case answers <- said:
			case <-ctx.Done():
			}
		}
		if err == nil || said.err != nil || !wait.Sleep(ctx, AskEvery) {
			return
		}
	}
}

// CheckAgainst asks a member for this node's index before its first entries or vote are taken, if it has
// not answered yet. What it sends may be what this node had lost, and afterwards nothing would
// show the loss. If the member does not answer, its entries are taken anyway: a cluster must be
// able to start without the answer.
func (ms *Members) CheckAgainst(from raft.ServerID, last func() uint64) error {
	m, ok := ms.Directory.named(from)
	if !ok || ms.peerIndexAnswers.has(m.Node) {
		return nil
	}
	answer, err := ms.askPeerIndex(ms.node.Context(), m)
	if err != nil {
		ms.node.Logger().Warn("entries are taken from a member that has not said whether this data folder was rolled back", "member", m.Addr, "reason", err)
		return nil
	}
	ms.peerIndexAnswers.note(m.Node)
	return answer.against(last(), m.Addr)
}

// keepPeerIndexes keeps asking the members that have not answered in this boot. When they do, it may
// be too late: others may have sent this node what it had lost, and nothing shows the loss any
// more. It also writes to disk what this node learns of the others.
func (ms *Members) keepPeerIndexes(log replog.Log) {
	ms.node.Go(func(ctx context.Context) {
		select {
		case <-log.Begun():
		case <-ctx.Done():
		}
		for pause := firstAskPause; ms.askPeerIndexes(ctx, log) && wait.Sleep(ctx, pause); pause = min(2*pause, maxAskPause) {
		}
	})
	ms.node.StartChangeLoop(nil, peerIndexesInterval, func(context.Context) { ms.writePeerIndexes() })
}

// askPeerIndexes asks each member that has not answered yet, and reports whether any is left.
func (ms *Members) askPeerIndexes(ctx context.Context, log replog.Log) bool {
	left := false
	for m := range ms.node.View().Members() {
		if m.ID == ms.node.ID() || ms.peerIndexAnswers.has(m.ID) {
			continue
		}
		answer, err := ms.askPeerIndex(ctx, MemberIdentity{m.ID, m.Fingerprint, m.Addr})
		if err != nil {
			left = true
			continue
		}
		ms.peerIndexAnswers.note(m.ID)
		// The end of the log is read after the answer: what this node has sent since its start
		// is in its log by then.
		if err := answer.against(log.Stats().LastIndex, m.Addr); err != nil {
			ms.node.StopWithError(err)
			return false
		}
	}
	return left
}

func (ms *Members) writePeerIndexes() {
	view := ms.node.View()
	ms.PeerIndexes.forget(func(id dkek.NodeID) bool { _, removed := view.Removed(id); return removed })
	if err := ms.PeerIndexes.Write(); err != nil {
		ms.node.Logger().Error("members: what the other members have could not be saved", "reason", err)
	}
}

// OthersBefore returns the other members as of when this node ran last.
func (d *directory) OthersBefore() []MemberIdentity {
	var others []MemberIdentity
	if list := d.Learned.Load(); list != nil {
		for _, m := range list.Members {
			if m.Node != d.node.ID() {
				others = append(others, m)
			}
		}
		return others
	}
	for _, s := range d.trusted() {
		if m, ok := s.identity(); ok {
			others = append(others, m)
		}
	}
	return others
}
