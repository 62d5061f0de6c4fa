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
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// MethodExchangeAddresses is the RPC method with which two members exchange the address
	// statements that they know. Both the request and the response are an [AddressList].
	MethodExchangeAddresses = "member.addresses"

	// exchangeTimeout limits one attempt to exchange statements with a target, including the time
	// for trying several addresses.
	exchangeTimeout = 3 * time.Second

	// The delay between attempts with one target starts at minExchangeInterval, and doubles up to
	// maxExchangeInterval. It is reset whenever the address book gains a statement.
	minExchangeInterval = time.Second
	maxExchangeInterval = 10 * time.Second
)

// An AddressList holds the latest address statement that the sender has of each member.
type AddressList struct {
	Statements []SignedAddress `cbor:"1,keyasint"`
}

// An addressExchange spreads the members' addresses by gossip.
//
// Each member signs an [AddressStatement] with its own address. Whenever this node's address book
// gains a statement, the node sends all statements in the book to each other member, which responds
// with all of its own. Members that have all moved thus find each other as soon as one of them
// reaches another.
//
// The book's revision is a counter that increases with each statement that the book gains. The node
// repeats an exchange until the peer has acknowledged the current revision. The revision itself is not
// sent. An exchange counts as acknowledged if the response contains this node's own latest statement.
//
// The exchange needs neither a leader nor an up-to-date replicated state, because members that
// cannot find each other can obtain neither.
type addressExchange struct {
	node            *local.Node
	directory       *directory // identifies the members, even if the replicated state is stale
	configuredAddrs []string   // addresses from the configuration at which members may be
	clusterID       dkek.ClusterID
	book            *addressBook  // each member's possible addresses and latest statement
	mayAnnounce     atomic.Bool   // set by EnableAnnouncing
	wake            chan struct{} // makes run start its next round early
	warnThrottle    throttle.Log  // suppresses repeated warnings about a configured address

	mu      sync.Mutex                 // protects targets and their fields
	targets map[string]*exchangeTarget // keyed by node ID in hexadecimal, or by address
}

// An exchangeTarget holds the progress of the exchange with one target. A target is either a known
// member, or an address at which an unidentified member may be.
type exchangeTarget struct {
	ackedRevision uint64        // the book's revision at the last acknowledged attempt; 0 if none
	triedRevision uint64        // the book's revision at the last attempt
	nextAttempt   time.Time     // the earliest time at which triedRevision may be sent again
	backoff       time.Duration // the current delay between attempts
	inFlight      bool          // an attempt is in progress
	lastErr       error         // the result of the last completed attempt
}

// isUnconfirmed reports whether the target has never acknowledged an exchange, or the last attempt failed.
func (t exchangeTarget) isUnconfirmed() bool { return t.ackedRevision == 0 || t.lastErr != nil }

// StartAddressExchange registers the handler for [MethodExchangeAddresses], and starts exchanging
// addresses in the background. It is called before the Raft log is opened. The node does not
// announce a new address of its own until [addressExchange.EnableAnnouncing] is called.
func (m *Manager) StartAddressExchange(clusterID dkek.ClusterID) {
	if x := m.AddressExchange.Load(); x != nil && x.clusterID == clusterID {
		return // already running, for example because a failed join is being retried
	}
	x := &addressExchange{
		node:            m.node,
		directory:       m.Directory,
		configuredAddrs: m.configuredAddrs,
		clusterID:       clusterID,
		book:            m.Directory.AddressBook,
		wake:            make(chan struct{}, 1),
		targets:         map[string]*exchangeTarget{},
		warnThrottle:    throttle.Log{Interval: math.MaxInt64}, // log each warning once
	}
	m.AddressExchange.Store(x)
	local.HandleAnyPeer(m.node, MethodExchangeAddresses,
		func(_ context.Context, from dkek.Fingerprint, request AddressList) (AddressList, error) {
			x.mergeStatements(request, from)
			return x.addressList(), nil
		})
	m.node.Go(x.run)
}

// run maintains the address book and starts the exchanges that are due, until ctx is done.
func (x *addressExchange) run(ctx context.Context) {
	tick := wait.AfterAligned(minExchangeInterval) // fires once, unlike time.Tick
	for {
		if x.mayAnnounce.Load() {
			if err := x.ensureOwnStatement(0 /* afterSequence */); err != nil {
				x.node.Logger().Error("addresses: failed to sign this node's address announcement, will retry",
					"reason", err)
			}
		}
		// Drop the addresses of members that have been removed from the cluster.
		view := x.node.View()
		x.book.deleteFunc(func(id dkek.NodeID) bool {
			_, removed := view.Removed(id)
			return removed
		})
		x.startDueExchanges(ctx)
		if err := x.book.SavePending(); err != nil {
			x.node.Logger().Error("addresses: failed to save the members' addresses, will retry", "reason", err)
		}

		select {
		case <-ctx.Done():
			return
		case <-x.wake:
		case <-tick:
			tick = wait.AfterAligned(minExchangeInterval)
		}
	}
}

// EnableAnnouncing allows this node to sign statements of its address. Call it only after checking
// that no other process runs with the node's key. Otherwise a process that was started from a copy
// of the data directory would draw the other members away from the original.
func (x *addressExchange) EnableAnnouncing() {
	x.mayAnnounce.Store(true)
	x.wakeUp()
}

// wakeUp makes run start its next round without waiting for the timer. It does not block.
func (x *addressExchange) wakeUp() {
	select {
	case x.wake <- struct{}{}:
	default:
	}
}

// addressList returns the statements that this node sends to other members.
func (x *addressExchange) addressList() AddressList {
	statements, _ := x.book.allStatements()
	return AddressList{statements}
}

// startDueExchanges starts a background exchange with each other member for which one is due.
//
// A member is unconfirmed if it has never acknowledged an exchange, or if the last attempt failed. It
// may have moved. While any member is unconfirmed, startDueExchanges therefore also searches for
// members at the configured addresses and at this node's own previous addresses.
func (x *addressExchange) startDueExchanges(ctx context.Context) {
	_, revision := x.book.allStatements()
	anyUnconfirmed := false
	for _, member := range x.directory.knownMembers() {
		if member.Node == x.node.ID() {
			continue
		}
		progress := x.startExchangeIfDue(ctx, member.Node.String(), revision,
			func(ctx context.Context) (bool, error) { return x.exchangeWithMember(ctx, member) })
		anyUnconfirmed = anyUnconfirmed || progress.isUnconfirmed()
	}

	// This node's previous addresses are included because a member may have taken one of them over.
	ownAddrs := x.book.CandidateAddrs(x.node.ID(), x.node.AdvertiseAddress())
	for _, addr := range append(ownAddrs, x.configuredAddrs...) {
		if anyUnconfirmed && addr != x.node.AdvertiseAddress() {
			x.startExchangeIfDue(ctx, addr, revision,
				func(ctx context.Context) (bool, error) { return x.exchangeAtAddr(ctx, addr) })
		}
	}
}

// exchangeWithMember exchanges statements with a known member, and returns the result of that exchange.
//
// A failed attempt may have found a different key at one of the member's addresses. Another member may
// have taken over that address, so exchangeWithMember tries to exchange statements there too.
func (x *addressExchange) exchangeWithMember(ctx context.Context, member MemberIdentity) (acked bool, err error) {
	acked, err = x.exchangeWith(ctx, x.node.CallPeer, member.transportPeer())
	for _, addr := range wrongKeyAddrs(err) {
		if _, err := x.identifyAndExchange(ctx, addr); err != nil {
			x.node.Logger().Debug("addresses: no other member responds at a member's previous address",
				"address", addr, "reason", err)
		}
	}
	return acked, err
}

// exchangeAtAddr exchanges statements with whichever member is at addr. Any successful exchange counts
// as acknowledged.
//
// A configured address at which no member responds may be a mistake, so each distinct failure at such
// an address is logged once as a warning.
func (x *addressExchange) exchangeAtAddr(ctx context.Context, addr string) (acked bool, err error) {
	_, err = x.identifyAndExchange(ctx, addr)
	if err == nil {
		return true, nil
	}
	harmless := errors.Is(err, errOwnAddress) || errors.Is(err, context.Canceled)
	if !harmless && slices.Contains(x.configuredAddrs, addr) && x.warnThrottle.AllowError(addr, err) {
		x.node.Logger().Warn("peers: no member of this cluster responds at this address; check the peers setting",
			"address", addr, "reason", err)
	}
	return false, err
}

// startExchangeIfDue calls exchange in a new goroutine if an attempt with the named target is due.
// revision is the book's current revision. exchange reports whether the target acknowledged it.
//
// It returns a copy of the target's progress, without waiting for the attempt.
func (x *addressExchange) startExchangeIfDue(ctx context.Context, name string, revision uint64,
	exchange func(context.Context) (acked bool, err error)) exchangeTarget {
	x.mu.Lock()
	defer x.mu.Unlock()
	target := x.targets[name]
	if target == nil {
		target = &exchangeTarget{}
		x.targets[name] = target
	}
	if target.triedRevision != revision {
		target.backoff = 0 // the new revision may contain the target's new address
	}

	backingOff := target.triedRevision == revision && time.Now().Before(target.nextAttempt)
	if target.inFlight || backingOff {
		return *target
	}
	// A target that is up to date is contacted again only while this node has no quorum, in case the
	// cause is a member that has moved.
	if target.ackedRevision == revision && x.node.HasQuorum() {
		return *target
	}

	target.inFlight = true
	target.triedRevision = revision
	x.node.Go(func(context.Context) {
		attemptCtx, cancel := context.WithTimeout(ctx, x.node.ScaleTimeout(exchangeTimeout))
		defer cancel()
		acked, err := exchange(attemptCtx)

		x.mu.Lock()
		defer x.mu.Unlock()
		target.inFlight = false
		target.lastErr = err
		if acked {
			target.ackedRevision = revision
		}
		target.backoff = min(max(2*target.backoff, minExchangeInterval), maxExchangeInterval)
		target.nextAttempt = time.Now().Add(target.backoff)
	})
	return *target
}

// A peerCallFunc performs an RPC, like [local.Node.CallPeer].
type peerCallFunc func(ctx context.Context, peer transport.Peer, method string, request, response any) error

// exchangeWith uses call to send this node's statements to peer, and merges those in the response.
//
// It reports whether the peer acknowledged the exchange. A peer responds with its book after it has
// merged the request. If the response contains this node's own latest statement, the peer has therefore
// accepted this node's address, and that is the acknowledgement. If this node has no statement yet, any
// response counts.
func (x *addressExchange) exchangeWith(ctx context.Context, call peerCallFunc, peer transport.Peer) (bool, error) {
	var response AddressList
	if err := call(ctx, peer, MethodExchangeAddresses, x.addressList(), &response); err != nil {
		return false, err
	}

	x.mergeStatements(response, dkek.Fingerprint(peer.Fingerprint))
	own, _ := x.book.latestStatement(x.node.ID())
	if own.Statement == nil {
		return true, nil
	}
	isOwn := func(s SignedAddress) bool { return slices.Equal(s.Signed.Statement, own.Statement.Signed.Statement) }
	return slices.ContainsFunc(response.Statements, isOwn), nil
}

// wrongKeyAddrs returns the addresses at which a failed call found a node with an unexpected key. A
// call can try several addresses, so it collects every [transport.FingerprintError] in the tree of
// err, whereas [errors.As] would find only the first.
func wrongKeyAddrs(err error) []string {
	if keyErr, ok := err.(*transport.FingerprintError); ok {
		return []string{keyErr.Addr}
	}
	var addrs []string
	switch wrapper := err.(type) {
	case interface{ Unwrap() error }:
		addrs = wrongKeyAddrs(wrapper.Unwrap())
	case interface{ Unwrap() []error }:
		for _, wrappedErr := range wrapper.Unwrap() {
			addrs = append(addrs, wrongKeyAddrs(wrappedErr)...)
		}
	}
	return addrs
}

// errOwnAddress indicates that an address leads to this node itself. Its text completes a sentence
// that starts with the address.
var errOwnAddress = errors.New("is this node's own address")

// identifyAndExchange finds out which member is listening at addr, exchanges statements with that
// member, and records the address in the book. It returns the member.
func (x *addressExchange) identifyAndExchange(ctx context.Context, addr string) (MemberIdentity, error) {
	fingerprint, err := x.node.Server().ProbeMemberKey(ctx, addr)
	if err != nil {
		return MemberIdentity{}, err
	}
	member, ok := x.directory.memberByFingerprint(dkek.Fingerprint(fingerprint))
	if !ok {
		return member, fmt.Errorf("node: %s: %w", addr, transport.ErrNotMember)
	}
	if member.Node == x.node.ID() {
		return member, fmt.Errorf("node: %s %w", addr, errOwnAddress)
	}

	// The probe shows only which key is presented at addr. A call over a new connection to that
	// address proves that the member is there, which a pooled connection would not.
	callAtAddr := func(ctx context.Context, peer transport.Peer, method string, request, response any) error {
		return local.CallWith(ctx, x.node.Server().Peers().CallAt, peer, method, request, response)
	}
	if _, err := x.exchangeWith(ctx, callAtAddr, transport.Peer{Fingerprint: fingerprint, Addr: addr}); err != nil {
		return member, err
	}
	x.book.recordAddr(member.Node, addr)
	x.wakeUp()
	return member, nil
}
