package members

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// MethodExchangeAddresses exchanges the members' signed statements on where they are.
	MethodExchangeAddresses = "member.addresses"
	// exchangeTimeout limits one exchange with a member, over all its addresses.
	exchangeTimeout = 3 * time.Second
	// minExchangeInterval is the first pause before a member that did not answer is asked again, and
	// maxExchangeInterval the longest. Without a quorum, members that did answer are asked again
	// too.
	minExchangeInterval = time.Second
	maxExchangeInterval = 10 * time.Second
)

// AddressList is what members tell each other about the addresses of all of them: request and
// answer of MethodExchangeAddresses.
type AddressList struct {
	Statements []SignedAddress `cbor:"1,keyasint"`
}

// addressExchange tells each member where the others are. It needs neither a leader nor a
// state, since without addresses there may never be one. Each member that it reaches gets all
// statements that this node knows, and answers with its own.
type addressExchange struct {
	node            *local.Node
	directory       *directory
	configuredAddrs []string // configured addresses
	clusterID       dkek.ClusterID
	book            *addressBook
	// speaks: no other process runs as this node, so this one may say where it is.
	mayAnnounce atomic.Bool
	wake        chan struct{}
	// warnThrottle limits the warnings about configured addresses to one for each address and
	// reason.
	warnThrottle throttle.Log

	mu      sync.Mutex
	targets map[string]*exchangeTarget // by node ID in hex, or configured address
}

// exchangeTarget is the state of the exchange with one member, or with the member at one address.
type exchangeTarget struct {
	ackedRevision uint64 // the revision of the book that it has got
	triedRevision uint64 // the revision of the book at the last attempt
	nextAttempt   time.Time
	backoff       time.Duration
	inFlight      bool
	lastErr       error // of the last attempt
}

// StartAddressExchange starts the exchange. It begins before the log does.
func (ms *Manager) StartAddressExchange(cluster dkek.ClusterID) {
	if x := ms.AddressExchange.Load(); x != nil && x.clusterID == cluster {
		return // a join that failed is repeated
	}
	x := &addressExchange{node: ms.node, directory: ms.Directory, configuredAddrs: ms.configuredAddrs, clusterID: cluster,
		book: ms.Directory.AddressBook, wake: make(chan struct{}, 1), targets: map[string]*exchangeTarget{},
		warnThrottle: throttle.Log{Every: math.MaxInt64}}
	ms.AddressExchange.Store(x)
	local.HandleAnyPeer(ms.node, MethodExchangeAddresses, func(_ context.Context, from dkek.Fingerprint, said AddressList) (AddressList, error) {
		x.mergeStatements(said, from)
		return x.addressList(), nil
	})
	ms.node.Go(x.run)
}

func (x *addressExchange) run(ctx context.Context) {
	tick := wait.Tick(minExchangeInterval)
	for {
		if x.mayAnnounce.Load() {
			if err := x.ensureOwnStatement(0); err != nil {
				x.node.Logger().Error("addresses: this node cannot sign where it is", "reason", err)
			}
		}
		view := x.node.View()
		x.book.deleteFunc(func(id dkek.NodeID) bool { _, removed := view.Removed(id); return removed })
		x.startDueExchanges(ctx)
		if err := x.book.SavePending(); err != nil {
			x.node.Logger().Error("addresses: they could not be saved", "reason", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-x.wake:
		case <-tick:
			tick = wait.Tick(minExchangeInterval)
		}
	}
}

// EnableAnnouncing lets this node tell the others where it is. It is called when it is clear that no other
// process runs with its key: the others would look for the node here.
func (x *addressExchange) EnableAnnouncing() {
	x.mayAnnounce.Store(true)
	x.wakeUp()
}

func (x *addressExchange) wakeUp() {
	select {
	case x.wake <- struct{}{}:
	default:
	}
}

// ensureOwnStatement signs where this node is. It does nothing if the node's newest statement is right, signed
// with its present key, and has a number above the given one.
func (x *addressExchange) ensureOwnStatement(above uint64) error {
	own := x.node.CurrentKey()
	last, known := x.book.latestStatement(x.node.ID())
	if known && last.Sequence > above {
		var said AddressStatement
		if last.Statement.Signed.DecodeUnverified(&said) == nil && said.Addr == x.node.AdvertiseAddress() && said.Cluster == x.clusterID && slices.Equal(last.Statement.PublicKey, own.SPKI) {
			return nil
		}
	}
	statement := AddressStatement{
		Cluster: x.clusterID, Node: x.node.ID(), Addr: x.node.AdvertiseAddress(),
		Sequence: max(uint64(max(x.node.Now().UnixMilli(), 0)), last.Sequence+1, above+1),
	}
	signed, err := fsm.SignStatement(own.Signer, fsm.DomainAddress, &statement)
	if err != nil {
		return err
	}
	x.book.acceptStatement(statement, &SignedAddress{signed, own.SPKI})
	return nil
}

// addressList is what this node tells others.
func (x *addressExchange) addressList() AddressList {
	said, _ := x.book.allStatements()
	return AddressList{said}
}

// mergeStatements takes a member's statements about where all members are. Each counts by its own
// signature. If it is signed with a key that this node does not know yet, it counts only if the
// member itself sends it.
func (x *addressExchange) mergeStatements(list AddressList, from dkek.Fingerprint) {
	news := false
	for i := range list.Statements[:min(len(list.Statements), fsm.MaxVoters+fsm.MaxNonvoters+1)] {
		news = x.verifyAndMerge(&list.Statements[i], from) || news
	}
	if news {
		x.wakeUp()
	}
}

func (x *addressExchange) verifyAndMerge(said *SignedAddress, from dkek.Fingerprint) bool {
	var statement AddressStatement
	if said.Signed.DecodeUnverified(&statement) != nil || statement.Cluster != x.clusterID || fsm.ValidateAddress(statement.Addr) != nil {
		return false
	}
	known, _ := x.book.latestStatement(statement.Node)
	if statement.Sequence <= known.Sequence {
		return false
	}
	key := fsm.FingerprintOf(said.PublicKey)
	if statement.Node == x.node.ID() {
		// This node's own statement, from before its data folder was put back or its file was
		// lost.
		if x.mayAnnounce.Load() && x.node.IsCurrentOrPastKey(key) && said.Signed.VerifyAndDecode(fsm.DomainAddress, said.PublicKey, &statement) == nil {
			return x.ensureOwnStatement(statement.Sequence) == nil
		}
		return false
	}
	member, ok := x.directory.MemberByID(statement.Node)
	if !ok {
		return false
	}
	if caller, _ := x.directory.memberByFingerprint(from); key != member.Fingerprint && !(key == from && caller.Node == statement.Node) {
		return false
	}
	if said.Signed.VerifyAndDecode(fsm.DomainAddress, said.PublicKey, &statement) != nil {
		return false
	}
	return x.book.acceptStatement(statement, said)
}

// startDueExchanges asks, each on its own, the members that do not know yet what this node knows. If one
// of them does not answer, it also asks who is at the configured addresses and at this node's
// former ones.
func (x *addressExchange) startDueExchanges(ctx context.Context) {
	_, revision := x.book.allStatements()
	missing := false
	for _, m := range x.directory.knownMembers() {
		if m.Node == x.node.ID() {
			continue
		}
		missing = x.startExchangeIfDue(ctx, m.Node.String(), revision, func(ctx context.Context) (bool, error) {
			told, err := x.exchangeWith(ctx, x.node.CallPeer, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr})
			for _, addr := range wrongKeyAddrs(err) {
				if _, err := x.identifyAndExchange(ctx, addr); err != nil {
					x.node.Logger().Debug("addresses: no other member answers at a former address", "address", addr, "reason", err)
				}
			}
			return told, err
		}) || missing
	}
	// The member at a former address of this node may be one that exchanged addresses with it.
	for _, addr := range append(x.book.CandidateAddrs(x.node.ID(), x.node.AdvertiseAddress()), x.configuredAddrs...) {
		if missing && addr != x.node.AdvertiseAddress() {
			x.startExchangeIfDue(ctx, addr, revision, func(ctx context.Context) (bool, error) {
				_, err := x.identifyAndExchange(ctx, addr)
				if err != nil && !errors.Is(err, errOwnAddress) && !errors.Is(err, context.Canceled) &&
					slices.Contains(x.configuredAddrs, addr) && x.warnThrottle.DueError(addr, err) {
					x.node.Logger().Warn("peers: no member of this cluster answers at this address", "address", addr, "reason", err)
				}
				return err == nil, err
			})
		}
	}
}

// startExchangeIfDue asks one addressee if that is due, and reports whether its answer is missing.
func (x *addressExchange) startExchangeIfDue(ctx context.Context, name string, revision uint64, ask func(context.Context) (told bool, err error)) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	c := x.targets[name]
	if c == nil {
		c = &exchangeTarget{}
		x.targets[name] = c
	}
	if c.triedRevision != revision {
		c.backoff = 0 // it may be elsewhere now
	}
	missing := c.ackedRevision == 0 || c.lastErr != nil
	if c.inFlight || time.Now().Before(c.nextAttempt) && c.triedRevision == revision || c.ackedRevision == revision && x.node.HasQuorum() {
		return missing
	}
	c.inFlight, c.triedRevision = true, revision
	x.node.Go(func(context.Context) {
		asking, cancel := context.WithTimeout(ctx, x.node.ScaleTimeout(exchangeTimeout))
		defer cancel()
		told, err := ask(asking)
		x.mu.Lock()
		defer x.mu.Unlock()
		c.inFlight, c.lastErr = false, err
		if told {
			c.ackedRevision = revision
		}
		c.backoff = min(max(2*c.backoff, minExchangeInterval), maxExchangeInterval)
		c.nextAttempt = time.Now().Add(c.backoff)
	})
	return missing
}

type peerCallFunc func(ctx context.Context, peer transport.Peer, method string, request, answer any) error

// exchangeWith exchanges statements with a member, and reports whether the member has this node's own
// one now. A member of an older version keeps none, and learns the address from the table of
// members.
func (x *addressExchange) exchangeWith(ctx context.Context, call peerCallFunc, peer transport.Peer) (bool, error) {
	var answer AddressList
	if err := call(ctx, peer, MethodExchangeAddresses, x.addressList(), &answer); err != nil {
		var said *local.PeerError
		if errors.As(err, &said) && said.Code == transport.CodeUnknownMethod {
			return true, nil
		}
		return false, err
	}
	x.mergeStatements(answer, dkek.Fingerprint(peer.Fingerprint))
	own, _ := x.book.latestStatement(x.node.ID())
	return own.Statement == nil || slices.ContainsFunc(answer.Statements, func(s SignedAddress) bool {
		return slices.Equal(s.Signed.Statement, own.Statement.Signed.Statement)
	}), nil
}

// wrongKeyAddrs returns the addresses at which another key than the expected member's answered:
// another member may be there.
func wrongKeyAddrs(err error) []string {
	if wrong, ok := err.(*transport.FingerprintError); ok {
		return []string{wrong.Addr}
	}
	var addrs []string
	switch wrapped := err.(type) {
	case interface{ Unwrap() error }:
		addrs = wrongKeyAddrs(wrapped.Unwrap())
	case interface{ Unwrap() []error }:
		for _, one := range wrapped.Unwrap() {
			addrs = append(addrs, wrongKeyAddrs(one)...)
		}
	}
	return addrs
}

var errOwnAddress = errors.New("is this node's own address")

// identifyAndExchange finds out which member answers at an address, and exchanges statements with it.
func (x *addressExchange) identifyAndExchange(ctx context.Context, addr string) (MemberIdentity, error) {
	key, err := x.node.Server().ProbeMemberKey(ctx, addr)
	if err != nil {
		return MemberIdentity{}, err
	}
	member, ok := x.directory.memberByFingerprint(dkek.Fingerprint(key))
	if !ok {
		return member, fmt.Errorf("node: %s: %w", addr, transport.ErrNotMember)
	}
	if member.Node == x.node.ID() {
		return member, fmt.Errorf("node: %s %w", addr, errOwnAddress)
	}
	at := func(ctx context.Context, peer transport.Peer, method string, request, answer any) error {
		return local.CallWith(ctx, x.node.Server().Peers().CallAt, peer, method, request, answer)
	}
	if _, err := x.exchangeWith(ctx, at, transport.Peer{Fingerprint: key, Addr: addr}); err != nil {
		return member, err
	}
	x.book.recordAddr(member.Node, addr)
	x.wakeUp()
	return member, nil
}

// UnreachableMembers returns the members that did not answer this node's last call, and the addresses at
// which it called them. While the node has a quorum there are none.
func (ms *Manager) UnreachableMembers() (ids, addrs []string) {
	x := ms.AddressExchange.Load()
	if x == nil || ms.node.HasQuorum() {
		return nil, nil
	}
	for _, m := range ms.Directory.knownMembers() {
		x.mu.Lock()
		a := x.targets[m.Node.String()]
		silent := a != nil && a.lastErr != nil
		x.mu.Unlock()
		if silent && m.Node != ms.node.ID() {
			ids = append(ids, m.Node.String())
			addrs = append(addrs, x.book.CandidateAddrs(m.Node, m.Addr)...)
		}
	}
	return ids, addrs
}

// Reconnect is Node.Reconnect.
func (ms *Manager) Reconnect(ctx context.Context, addr string) (dkek.NodeID, error) {
	if err := fsm.ValidateAddress(addr); err != nil {
		return dkek.NodeID{}, err
	}
	x := ms.AddressExchange.Load()
	if x == nil {
		return dkek.NodeID{}, ms.node.NotJoinedError()
	}
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*exchangeTimeout))
	defer cancel()
	member, err := x.identifyAndExchange(ctx, addr)
	if err != nil {
		return dkek.NodeID{}, operr.Wrap(err, "reconnect")
	}
	return member.Node, x.book.SavePending()
}
