package local

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// CallerKind classifies a [Caller] by how it was authenticated. The zero value is an unknown caller.
type CallerKind uint8

const (
	CallerSelf     CallerKind = iota + 1 // this process: the host program, or the node itself
	CallerSocket                         // the machine's administrator, connected to the Unix socket
	CallerMember                         // a member of the cluster, authenticated by its node key
	CallerOperator                       // an operator, authenticated by their key
	CallerClient                         // a client, authenticated by its key, client token or login
)

// String returns a description of k for use in messages.
func (k CallerKind) String() string {
	names := [...]string{"nobody", "this program", "local administrator", "member", "operator", "client"}
	if int(k) >= len(names) {
		return names[0]
	}
	return names[k]
}

// A Caller is the authenticated originator of a request.
//
// It carries no permissions. They are looked up in the replicated state for each request, so that
// removing a client or an operator takes effect even on a connection that is already open.
type Caller struct {
	Kind        CallerKind
	Fingerprint dkek.Fingerprint // identifies the caller in the state; zero for CallerSocket
	Name        string           // human-readable name
	Workload    fsm.Workload     // which of the programs that share a login is calling, if known; else zero
}

// LookupCaller returns the operator, client or member with the given fingerprint. If there is none,
// the error wraps [ErrForbidden].
func LookupCaller(view *fsm.View, fingerprint dkek.Fingerprint) (Caller, error) {
	if operator, ok := view.Operator(fingerprint); ok {
		return Caller{Kind: CallerOperator, Fingerprint: fingerprint, Name: operator.Name}, nil
	}
	if client, ok := view.Client(fingerprint); ok {
		return Caller{Kind: CallerClient, Fingerprint: fingerprint, Name: client.Name}, nil
	}
	if member, ok := view.MemberByFingerprint(fingerprint); ok {
		return Caller{Kind: CallerMember, Fingerprint: fingerprint, Name: member.Name}, nil
	}
	return Caller{}, fmt.Errorf("%w: no operator, client or member has the fingerprint %s", ErrForbidden, fingerprint)
}

// withCurrentFingerprint returns caller with the fingerprint under which view knows it. Only a
// [CallerSelf] is changed: it has the fingerprint of the node key, which may have been rotated
// since the Caller value was created.
func (n *Node) withCurrentFingerprint(caller Caller, view *fsm.View) Caller {
	if caller.Kind == CallerSelf && n.IsCurrentOrPastKey(caller.Fingerprint) {
		if self, ok := view.Member(n.ID()); ok {
			caller.Fingerprint = self.Fingerprint
		}
	}
	return caller
}

// Authorise returns nil if caller may perform verb on the key with the given name, which need not
// exist yet. The error is an [*fsm.Error] if the state denies the request. It wraps [ErrForbidden]
// if this kind of caller has no access to keys at all, as is the case for [CallerSocket].
func (n *Node) Authorise(view *fsm.View, caller Caller, verb fsm.Verbs, keyName string) error {
	if err := n.checkMayUseKeys(view, caller); err != nil {
		return err
	}
	return view.May(n.withCurrentFingerprint(caller, view).Fingerprint, verb, keyName)
}

// checkMayUseKeys performs the checks that do not depend on the key. It rejects the Unix socket,
// unknown kinds of caller, and expired clients.
func (n *Node) checkMayUseKeys(view *fsm.View, caller Caller) error {
	switch caller.Kind {
	case CallerClient:
		// The permission check that follows rejects an unknown client, but does not check the expiry.
		if client, ok := view.Client(caller.Fingerprint); ok && client.Ends != 0 {
			return client.CheckEnd(n.ExpiryTime(view))
		}
		return nil
	case CallerSelf, CallerMember, CallerOperator:
		return nil
	}
	return fmt.Errorf("%w: the %s cannot use or manage keys: use a client's or operator's identity",
		ErrForbidden, caller.Kind)
}

// AuthoriseOperation is like [Node.Authorise], for an operation with a key that has already been
// looked up. It has a fast path for the host program.
func (n *Node) AuthoriseOperation(view *fsm.View, caller Caller, verb fsm.Verbs, key *fsm.Key) error {
	if err := n.checkMayUseKeys(view, caller); err != nil {
		return err
	}
	if caller.Kind == CallerSelf && n.isSelfAllowedFast(view, caller, verb, key) {
		return nil
	}
	return view.MayUse(n.withCurrentFingerprint(caller, view).Fingerprint, verb, key)
}

// isSelfAllowedFast reports whether a [CallerSelf] is certainly allowed to perform verb with key. That
// caller acts as this member, and a member has all permissions, so only the key's own restrictions matter.
//
// A false result is not a refusal. It means that the full check is needed, for example after a rotation of
// the node key.
func (n *Node) isSelfAllowedFast(view *fsm.View, caller Caller, verb fsm.Verbs, key *fsm.Key) bool {
	if key.Usage&verb != verb { // Usage is the bit set of the verbs that the key allows
		return false
	}
	if len(key.Policy.Clients) > 0 && !slices.Contains(key.Policy.Clients, caller.Fingerprint) {
		return false // the key is restricted to specific callers
	}
	self, ok := view.Member(n.ID())
	return ok && self.Fingerprint == caller.Fingerprint
}

// ActorOf returns the actor for a command that this node proposes on behalf of caller. The actor names
// the caller as the requester, and this node as the one that vouches for having authenticated it.
func (n *Node) ActorOf(caller Caller) fsm.Actor {
	if caller.Kind == CallerSelf {
		return n.Actor()
	}
	return fsm.Actor{Who: caller.Fingerprint, Node: n.ID()}
}

// NewCommand returns a command with the given body, to be proposed on behalf of caller. If
// requestID is zero, a new one is generated.
func (n *Node) NewCommand(caller Caller, requestID fsm.RequestID, body fsm.Body) fsm.Command {
	if requestID == (fsm.RequestID{}) {
		requestID = NewRequestID()
	}
	header := fsm.Header{Request: requestID, Actor: n.ActorOf(caller), Workload: caller.Workload}
	return fsm.Command{Header: header, Body: body}
}
