package local

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// CallerKind says how a caller proved who it is.
type CallerKind uint8

const (
	CallerSelf     CallerKind = iota + 1 // the program that this node runs in
	CallerSocket                         // the administrator of this machine, over the unix socket
	CallerMember                         // another node, for itself
	CallerOperator                       // an operator's key
	CallerClient                         // a client's key, token or login
)

func (k CallerKind) String() string {
	names := [...]string{"nobody", "this program", "local administrator", "member", "operator", "client"}
	if int(k) >= len(names) {
		return names[0]
	}
	return names[k]
}

// Caller is who asks for something, as proved by the connection. What the caller may do is
// looked up in the state at every request, so a removal takes effect at the next request.
type Caller struct {
	Kind        CallerKind
	Fingerprint dkek.Fingerprint // zero for the socket
	Name        string           // for people
	Workload    fsm.Workload     // of a login's session; otherwise zero
}

// LookupCaller returns the operator, client or member with this fingerprint, or an error that matches [ErrForbidden].
func LookupCaller(view *fsm.View, f dkek.Fingerprint) (Caller, error) {
	if o, ok := view.Operator(f); ok {
		return Caller{Kind: CallerOperator, Fingerprint: f, Name: o.Name}, nil
	}
	if c, ok := view.Client(f); ok {
		return Caller{Kind: CallerClient, Fingerprint: f, Name: c.Name}, nil
	}
	if m, ok := view.MemberByFingerprint(f); ok {
		return Caller{Kind: CallerMember, Fingerprint: f, Name: m.Name}, nil
	}
	return Caller{}, fmt.Errorf("%w: no operator, client or member has the fingerprint %s", ErrForbidden, f)
}

// withCurrentFingerprint returns the caller with its fingerprint in the state. For the program that this node runs
// in, that is the node's current one: the key may have been rotated since the caller was made.
func (n *Node) withCurrentFingerprint(caller Caller, view *fsm.View) Caller {
	if caller.Kind == CallerSelf && n.IsCurrentOrPastKey(caller.Fingerprint) {
		if m, ok := view.Member(n.ID()); ok {
			caller.Fingerprint = m.Fingerprint
		}
	}
	return caller
}

// Authorise says why the caller may not do this with a key, or nil. The answer
// is a *fsm.Error with code NotAllowed, or ErrForbidden for the socket, which
// never acts on keys.
func (n *Node) Authorise(view *fsm.View, caller Caller, verb fsm.Verbs, name string) error {
	if err := n.checkMayUseKeys(view, caller); err != nil {
		return err
	}
	return view.May(n.withCurrentFingerprint(caller, view).Fingerprint, verb, name)
}

// checkMayUseKeys refuses the socket, and a client that has ended by this node's clock.
func (n *Node) checkMayUseKeys(view *fsm.View, c Caller) error {
	switch c.Kind {
	case CallerClient:
		if client, ok := view.Client(c.Fingerprint); ok && client.Ends != 0 {
			return client.CheckEnd(view.Now(n.Now()))
		}
		return nil
	case CallerSelf, CallerMember, CallerOperator:
		return nil
	}
	return fmt.Errorf("%w: the %s does not act on keys: use a client's or operator's identity", ErrForbidden, c.Kind)
}

// AuthoriseOperation is Authorise for one use of a key that was looked up already. It is faster for
// the program that the node runs in.
func (n *Node) AuthoriseOperation(view *fsm.View, caller Caller, verb fsm.Verbs, key *fsm.Key) error {
	if err := n.checkMayUseKeys(view, caller); err != nil {
		return err
	}
	if caller.Kind == CallerSelf && key.Usage&verb == verb && (len(key.Policy.Clients) == 0 || slices.Contains(key.Policy.Clients, caller.Fingerprint)) {
		if m, ok := view.Member(n.ID()); ok && m.Fingerprint == caller.Fingerprint {
			return nil
		}
	}
	return view.MayUse(n.withCurrentFingerprint(caller, view).Fingerprint, verb, key)
}

// ActorOf is the caller as commands name it: this node vouches for it.
func (n *Node) ActorOf(caller Caller) fsm.Actor {
	if caller.Kind == CallerSelf {
		return n.Actor()
	}
	return fsm.Actor{Who: caller.Fingerprint, Node: n.ID()}
}

// NewCommand makes a caller's command. A zero request ID is replaced by a new one.
func (n *Node) NewCommand(caller Caller, request fsm.RequestID, body fsm.Body) fsm.Command {
	if request == (fsm.RequestID{}) {
		request = NewRequestID()
	}
	header := fsm.Header{Request: request, Actor: n.ActorOf(caller), Workload: caller.Workload}
	return fsm.Command{Header: header, Body: body}
}
