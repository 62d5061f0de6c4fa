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
	// MethodAddresses exchanges the members' signed statements on where they are.
	MethodAddresses = "member.addresses"
	// exchangeTime limits one exchange with a member, over all its addresses.
	exchangeTime = 3 * time.Second
	// exchangeEvery is the first pause before a member that did not answer is asked again, and
	// exchangeSeldom the longest. Without a quorum, members that did answer are asked again
	// too.
	exchangeEvery  = time.Second
	exchangeSeldom = 10 * time.Second
)

// AddressList is what members tell each other about the addresses of all of them: request and
// answer of MethodAddresses.
type AddressList struct {
	Said []SignedAddress `cbor:"1,keyasint"`
}

// addressExchange tells each member where the others are. It needs neither a leader nor a
// state, since without addresses there may never be one. Each member that it reaches gets all
// statements that this node knows, and answers with its own.
type addressExchange struct {
	node      *local.Node
	directory *directory
	peers     []string // configured addresses
	cluster   dkek.ClusterID
	book      *addressBook
	// speaks: no other process runs as this node, so this one may say where it is.
	speaks atomic.Bool
	wake   chan struct{}
	// unanswered limits the warnings about configured addresses to one for each address and
	// reason.
	unanswered throttle.Log

	mu         sync.Mutex
	addressees map[string]*addressee // by node ID in hex, or configured address
}

// addressee is the state of the exchange with one member, or with the member at one address.
type addressee struct {
	told  uint64 // the revision of the book that it has got
	tried uint64 // the revision of the book at the last attempt
	next  time.Time
	wait  time.Duration
	busy  bool
	err   error // of the last attempt
}

// ExchangeAddresses starts the exchange. It begins before the log does.
func (ms *Members) ExchangeAddresses(cluster dkek.ClusterID) {
	if x := ms.Addresses.Load(); x != nil && x.cluster == cluster {
		return // a join that failed is repeated
	}
	x := &addressExchange{node: ms.node, directory: ms.Directory, peers: ms.peers, cluster: cluster,
		book: ms.Directory.Book, wake: make(chan struct{}, 1), addressees: map[string]*addressee{},
		unanswered: throttle.Log{Every: math.MaxInt64}}
	ms.Addresses.Store(x)
	local.HandleAnyPeer(ms.node, MethodAddresses, func(_ context.Context, from dkek.Fingerprint, said AddressList) (AddressList, error) {
		x.learn(said, from)
		return x.list(), nil
	})
	ms.node.Go(x.run)
}

func (x *addressExchange) run(ctx context.Context) {
	tick := wait.Tick(exchangeEvery)
	for {
		if x.speaks.Load() {
			if err := x.say(0); err != nil {
				x.node.Logger().Error("addresses: this node cannot sign where it is", "reason", err)
			}
		}
		view := x.node.View()
		x.book.forget(func(id dkek.NodeID) bool { _, removed := view.Removed(id); return removed })
		x.askDue(ctx)
		if err := x.book.Write(); err != nil {
			x.node.Logger().Error("addresses: they could not be saved", "reason", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-x.wake:
		case <-tick:
			tick = wait.Tick(exchangeEvery)
		}
	}
}

// Announce lets this node tell the others where it is. It is called when it is clear that no other
// process runs with its key: the others would look for the node here.
func (x *addressExchange) Announce() {
	x.speaks.Store(true)
	x.hurry()
}

func (x *addressExchange) hurry() {
	select {
	case x.wake <- struct{}{}:
	default:
	}
}

// say signs where this node is. It does nothing if the node's newest statement is right, signed
// with its present key, and has a number above the given one.
func (x *addressExchange) say(above uint64) error {
	own := x.node.CurrentKey()
	last, known := x.book.statement(x.node.ID())
	if known && last.Number > above {
		var said AddressStatement
		if last.Said.Signed.DecodeUnverified(&said) == nil && said.Addr == x.node.AdvertiseAddress() && said.Cluster == x.cluster && slices.Equal(last.Said.Public, own.SPKI) {
			return nil
		}
	}
	statement := AddressStatement{
		Cluster: x.cluster, Node: x.node.ID(), Addr: x.node.AdvertiseAddress(),
		Number: max(uint64(max(x.node.Now().UnixMilli(), 0)), last.Number+1, above+1),
	}
	signed, err := fsm.SignStatement(own.Signer, fsm.DomainAddress, &statement)
	if err != nil {
		return err
	}
	x.book.take(statement, &SignedAddress{signed, own.SPKI})
	return nil
}

// list is what this node tells others.
func (x *addressExchange) list() AddressList {
	said, _ := x.book.statements()
	return AddressList{said}
}

// learn takes a member's statements about where all members are. Each counts by its own
// signature. If it is signed with a key that this node does not know yet, it counts only if the
// member itself sends it.
func (x *addressExchange) learn(list AddressList, from dkek.Fingerprint) {
	news := false
	for i := range list.Said[:min(len(list.Said), fsm.MaxVoters+fsm.MaxNonvoters+1)] {
		news = x.learnOne(&list.Said[i], from) || news
	}
	if news {
		x.hurry()
	}
}

func (x *addressExchange) learnOne(said *SignedAddress, from dkek.Fingerprint) bool {
	var statement AddressStatement
	if said.Signed.DecodeUnverified(&statement) != nil || statement.Cluster != x.cluster || fsm.ValidateAddress(statement.Addr) != nil {
		return false
	}
	known, _ := x.book.statement(statement.Node)
	if statement.Number <= known.Number {
		return false
	}
	key := fsm.FingerprintOf(said.Public)
	if statement.Node == x.node.ID() {
		// This node's own statement, from before its data folder was put back or its file was
		// lost.
		if x.speaks.Load() && x.node.IsCurrentOrPastKey(key) && said.Signed.VerifyAndDecode(fsm.DomainAddress, said.Public, &statement) == nil {
			return x.say(statement.Number) == nil
		}
		return false
	}
	member, ok := x.directory.WithID(statement.Node)
	if !ok {
		return false
	}
	if caller, _ := x.directory.withKey(from); key != member.Fingerprint && !(key == from && caller.Node == statement.Node) {
		return false
	}
	if said.Signed.VerifyAndDecode(fsm.DomainAddress, said.Public, &statement) != nil {
		return false
	}
	return x.book.take(statement, said)
}

// askDue asks, each on its own, the members that do not know yet what this node knows. If one
// of them does not answer, it also asks who is at the configured addresses and at this node's
// former ones.
func (x *addressExchange) askDue(ctx context.Context) {
	_, revision := x.book.statements()
	missing := false
	for _, m := range x.directory.everyone() {
		if m.Node == x.node.ID() {
			continue
		}
		missing = x.begin(ctx, m.Node.String(), revision, func(ctx context.Context) (bool, error) {
			told, err := x.tell(ctx, x.node.CallPeer, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr})
			for _, addr := range tookOver(err) {
				if _, err := x.identify(ctx, addr); err != nil {
					x.node.Logger().Debug("addresses: no other member answers at a former address", "address", addr, "reason", err)
				}
			}
			return told, err
		}) || missing
	}
	// The member at a former address of this node may be one that exchanged addresses with it.
	for _, addr := range append(x.book.Where(x.node.ID(), x.node.AdvertiseAddress()), x.peers...) {
		if missing && addr != x.node.AdvertiseAddress() {
			x.begin(ctx, addr, revision, func(ctx context.Context) (bool, error) {
				_, err := x.identify(ctx, addr)
				if err != nil && !errors.Is(err, errOwnAddress) && !errors.Is(err, context.Canceled) &&
					slices.Contains(x.peers, addr) && x.unanswered.DueError(addr, err) {
					x.node.Logger().Warn("peers: no member of this cluster answers at this address", "address", addr, "reason", err)
				}
				return err == nil, err
			})
		}
	}
}

// begin asks one addressee if that is due, and reports whether its answer is missing.
func (x *addressExchange) begin(ctx context.Context, name string, revision uint64, ask func(context.Context) (told bool, err error)) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	c := x.addressees[name]
	if c == nil {
		c = &addressee{}
		x.addressees[name] = c
	}
	if c.tried != revision {
		c.wait = 0 // it may be elsewhere now
	}
	missing := c.told == 0 || c.err != nil
	if c.busy || time.Now().Before(c.next) && c.tried == revision || c.told == revision && x.node.HasQuorum() {
		return missing
	}
	c.busy, c.tried = true, revision
	x.node.Go(func(context.Context) {
		asking, cancel := context.WithTimeout(ctx, x.node.ScaleTimeout(exchangeTime))
		defer cancel()
		told, err := ask(asking)
		x.mu.Lock()
		defer x.mu.Unlock()
		c.busy, c.err = false, err
		if told {
			c.told = revision
		}
		c.wait = min(max(2*c.wait, exchangeEvery), exchangeSeldom)
		c.next = time.Now().Add(c.wait)
	})
	return missing
}

type peerCall func(ctx context.Context, peer transport.Peer, method string, request, answer any) error

// tell exchanges statements with a member, and reports whether the member has this node's own
// one now. A member of an older version keeps none, and learns the address from the table of
// members.
func (x *addressExchange) tell(ctx context.Context, call peerCall, peer transport.Peer) (bool, error) {
	var answer AddressList
	if err := call(ctx, peer, MethodAddresses, x.list(), &answer); err != nil {
		var said *local.PeerError
		if errors.As(err, &said) && said.Code == transport.CodeUnknownMethod {
			return true, nil
		}
		return false, err
	}
	x.learn(answer, dkek.Fingerprint(peer.Fingerprint))
	own, _ := x.book.statement(x.node.ID())
	return own.Said == nil || slices.ContainsFunc(answer.Said, func(s SignedAddress) bool {
		return slices.Equal(s.Signed.Statement, own.Said.Signed.Statement)
	}), nil
}

// tookOver returns the addresses at which another key than the expected member's answered:
// another member may be there.
func tookOver(err error) []string {
	if wrong, ok := err.(*transport.FingerprintError); ok {
		return []string{wrong.Addr}
	}
	var addrs []string
	switch wrapped := err.(type) {
	case interface{ Unwrap() error }:
		addrs = tookOver(wrapped.Unwrap())
	case interface{ Unwrap() []error }:
		for _, one := range wrapped.Unwrap() {
			addrs = append(addrs, tookOver(one)...)
		}
	}
	return addrs
}

var errOwnAddress = errors.New("is this node's own address")

// identify finds out which member answers at an address, and exchanges statements with it.
func (x *addressExchange) identify(ctx context.Context, addr string) (MemberIdentity, error) {
	key, err := x.node.Server().ProbeMemberKey(ctx, addr)
	if err != nil {
		return MemberIdentity{}, err
	}
	member, ok := x.directory.withKey(dkek.Fingerprint(key))
	if !ok {
		return member, fmt.Errorf("node: %s: %w", addr, transport.ErrNotMember)
	}
	if member.Node == x.node.ID() {
		return member, fmt.Errorf("node: %s %w", addr, errOwnAddress)
	}
	at := func(ctx context.Context, peer transport.Peer, method string, request, answer any) error {
		return local.CallWith(ctx, x.node.Server().Peers().CallAt, peer, method, request, answer)
	}
	if _, err := x.tell(ctx, at, transport.Peer{Fingerprint: key, Addr: addr}); err != nil {
		return member, err
	}
	x.book.found(member.Node, addr)
	x.hurry()
	return member, nil
}

// LookedFor returns the members that did not answer this node's last call, and the addresses at
// which it called them. While the node has a quorum there are none.
func (ms *Members) LookedFor() (ids, addrs []string) {
	x := ms.Addresses.Load()
	if x == nil || ms.node.HasQuorum() {
		return nil, nil
	}
	for _, m := range ms.Directory.everyone() {
		x.mu.Lock()
		a := x.addressees[m.Node.String()]
		silent := a != nil && a.err != nil
		x.mu.Unlock()
		if silent && m.Node != ms.node.ID() {
			ids = append(ids, m.Node.String())
			addrs = append(addrs, x.book.Where(m.Node, m.Addr)...)
		}
	}
	return ids, addrs
}

// Reconnect is Node.Reconnect.
func (ms *Members) Reconnect(ctx context.Context, addr string) (dkek.NodeID, error) {
	if err := fsm.ValidateAddress(addr); err != nil {
		return dkek.NodeID{}, err
	}
	x := ms.Addresses.Load()
	if x == nil {
		return dkek.NodeID{}, ms.node.NotJoinedError()
	}
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*exchangeTime))
	defer cancel()
	member, err := x.identify(ctx, addr)
	if err != nil {
		return dkek.NodeID{}, operr.Wrap(err, "reconnect")
	}
	return member.Node, x.book.Write()
}
