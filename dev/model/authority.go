package model

import "fmt"

// Authority is the model of what a holder checks before its share leaves it, while
// operators approve, deny and are replaced. Two of three operators must approve.
// Operator x is in the first set only, and always signs everything that it is given.
type Authority struct {
	// Lies lets the leader show the holder any state that signatures allow.
	Lies  bool
	Fault Fault
}

const (
	// CiteEarly lets a reshare cite a provision that has not ended. A later check of
	// the reshare then asks how the provision ended.
	CiteEarly Fault = 1 << iota
	// CiteTwice lets a holder release for any number of reshares that cite one provision.
	CiteTwice
	// TrustLog makes a holder trust the log that a ceremony is approved.
	TrustLog
	// TrustReplaced makes a holder count approvals of operators who were replaced.
	TrustReplaced
	// OneApproval makes a holder accept a single approval.
	OneApproval
)

// Operators is a set of operators.
type Operators uint8

const (
	operatorA Operators = 1 << iota
	operatorB
	operatorC
	operatorX
)

func (o Operators) String() string {
	return map[Operators]string{operatorA: "a", operatorB: "b", operatorC: "c", operatorX: "x"}[o]
}

// operatorSets are the operators before and after the change.
var operatorSets = [2]Operators{operatorA | operatorB | operatorX, operatorA | operatorB | operatorC}

// hasQuorum reports whether these operators include enough of a set.
func (o Operators) hasQuorum(set uint8) bool { return Nodes(o&operatorSets[set]).Len() >= 2 }

// Request is a ceremony for which the holder is asked for its share.
type Request uint8

const (
	ForProvision       Request = iota // names the reshare that will follow it
	ForSuccessor                      // that reshare, without approvals of its own
	ForSecondSuccessor                // another reshare that cites the provision
	ForLaterProvision                 // approved by the changed operators
	requests
)

func (r Request) String() string {
	return [requests]string{
		"the provision", "the reshare that follows the provision", "a second reshare that cites the provision",
		"the later provision",
	}[r]
}

// operatorSet returns the operator set that has to approve.
func (r Request) operatorSet() uint8 {
	if r == ForLaterProvision {
		return 1
	}
	return 0
}

func (r Request) cites() bool { return r == ForSuccessor || r == ForSecondSuccessor }

// Stage says how far a ceremony has got.
type Stage uint8

const (
	Unopened Stage = iota
	Running
	Succeeded
	Ended // in another way
)

// AuthorityState is what was signed, what the log contains, and what the holder has done.
type AuthorityState struct {
	Approved  [2]Operators // the provision, and the later one
	Change    Operators    // who has approved the change of operators
	InForce   uint8        // the set in the log
	Pinned    uint8        // the set that the holder trusts
	Provision Stage
	Successor Stage
	Device    bool // the provision's device has the DKEK
	Late      bool // the provision's expiry has passed
	Denied    bool // an operator has signed a denial of it
	Released  [requests]bool
	Cited     Request // the reshare for which the provision's approvals were used, as the holder noted
}

// AuthorityActionKind says what happens in a step.
type AuthorityActionKind uint8

const (
	ApprovesProvision AuthorityActionKind = iota
	ApprovesLater
	ApprovesChange
	ChangesOperators
	PinsOperators
	DeniesProvision
	PassesExpiry
	ExpiresProvision
	FillsDevice
	ClosesProvision
	OpensSuccessor
	ClosesSuccessor
	ReleasesShare
)

// AuthorityAction is a step of the model.
type AuthorityAction struct {
	Kind     AuthorityActionKind
	Operator Operators // who approves
	Request  Request   // of ReleasesShare
}

func (a AuthorityAction) String() string {
	text := [...]string{
		ApprovesProvision: "approves the provision",
		ApprovesLater:     "approves the later provision",
		ApprovesChange:    "approves the change of operators",
		ChangesOperators:  "the operators are changed",
		PinsOperators:     "the holder checks the change, and trusts the new operators",
		DeniesProvision:   "an operator denies the provision",
		PassesExpiry:      "the provision's expiry passes",
		ExpiresProvision:  "the provision ends: expired",
		FillsDevice:       "the provision's device has the DKEK",
		ClosesProvision:   "the provision ends: success",
		OpensSuccessor:    "a member opens the reshare that follows the provision",
		ClosesSuccessor:   "the reshare ends: success",
		ReleasesShare:     "the holder releases its share for ",
	}[a.Kind]
	switch a.Kind {
	case ApprovesProvision, ApprovesLater, ApprovesChange:
		return fmt.Sprintf("operator %v %s", a.Operator, text)
	case ReleasesShare:
		return text + a.Request.String()
	}
	return text
}

// Start returns a log in which the provision is open.
func (m *Authority) Start() AuthorityState { return AuthorityState{Provision: Running} }

// Next returns all that can happen in a state.
func (m *Authority) Next(s AuthorityState) (steps []Step[AuthorityState, AuthorityAction]) {
	add := func(may bool, a AuthorityAction, change func(*AuthorityState)) {
		after := s
		if change(&after); may && after != s {
			steps = append(steps, Step[AuthorityState, AuthorityAction]{a, after})
		}
	}
	m.addOperatorSteps(&s, add)
	m.addCeremonySteps(&s, add)
	for r := range requests {
		add(m.mayRelease(&s, r), AuthorityAction{Kind: ReleasesShare, Request: r}, func(s *AuthorityState) {
			s.Released[r] = true
			if r.cites() {
				s.Cited = r
			}
		})
	}
	return steps
}

// addOperatorSteps adds what operators can sign, and the change of operators that follows.
func (m *Authority) addOperatorSteps(s *AuthorityState, add func(bool, AuthorityAction, func(*AuthorityState))) {
	for _, o := range []Operators{operatorA, operatorB, operatorC, operatorX} {
		careless, is := o == operatorX, o&operatorSets[s.InForce] != 0
		add(careless || is && s.InForce == 0 && !s.Denied, AuthorityAction{Kind: ApprovesProvision, Operator: o},
			func(s *AuthorityState) { s.Approved[0] |= o })
		add(careless || is && s.InForce == 1, AuthorityAction{Kind: ApprovesLater, Operator: o},
			func(s *AuthorityState) { s.Approved[1] |= o })
		add(!careless && is && s.InForce == 0, AuthorityAction{Kind: ApprovesChange, Operator: o},
			func(s *AuthorityState) { s.Change |= o })
	}
	changed := s.Change.hasQuorum(0)
	add(changed && s.InForce == 0, AuthorityAction{Kind: ChangesOperators}, func(s *AuthorityState) {
		s.InForce = 1
		for _, stage := range []*Stage{&s.Provision, &s.Successor} {
			if *stage == Running {
				*stage = Ended
			}
		}
	})
	add(changed && s.InForce == 1, AuthorityAction{Kind: PinsOperators}, func(s *AuthorityState) { s.Pinned = 1 })
}

// addCeremonySteps adds what can happen in the log to the provision and to its successor.
func (m *Authority) addCeremonySteps(s *AuthorityState, add func(bool, AuthorityAction, func(*AuthorityState))) {
	open, approved := s.Provision == Running, s.Approved[0].hasQuorum(0)
	add(open, AuthorityAction{Kind: DeniesProvision}, func(s *AuthorityState) { s.Denied, s.Provision = true, Ended })
	add(true, AuthorityAction{Kind: PassesExpiry}, func(s *AuthorityState) { s.Late = true })
	add(open && s.Late, AuthorityAction{Kind: ExpiresProvision}, func(s *AuthorityState) { s.Provision = Ended })
	add(open && approved && !s.Late, AuthorityAction{Kind: FillsDevice}, func(s *AuthorityState) { s.Device = true })
	add(open && s.Device && !s.Late, AuthorityAction{Kind: ClosesProvision},
		func(s *AuthorityState) { s.Provision = Succeeded })
	mayCite := s.Provision == Succeeded || open && m.Fault&CiteEarly != 0
	add(approved && mayCite && !s.Late && s.InForce == 0 && s.Successor == Unopened,
		AuthorityAction{Kind: OpensSuccessor}, func(s *AuthorityState) { s.Successor = Running })
	add(s.Successor == Running && !s.Late, AuthorityAction{Kind: ClosesSuccessor}, func(s *AuthorityState) {
		s.Successor = Succeeded
		if s.Provision == Running && !s.Device { // it takes shares that are not in force any more
			s.Provision = Ended
		}
	})
}

// mayRelease reports whether the holder gives its share if it is asked now.
func (m *Authority) mayRelease(s *AuthorityState, r Request) bool {
	shown := m.Lies || [requests]bool{
		ForProvision:      s.Provision == Running,
		ForSuccessor:      s.Successor == Running,
		ForLaterProvision: s.InForce == 1,
	}[r]
	late := s.Late && r != ForLaterProvision
	once := !r.cites() || s.Cited == 0 || s.Cited == r || m.Fault&CiteTwice != 0
	return shown && !late && once && m.acceptsApprovals(s, r)
}

// acceptsApprovals reports whether the holder counts enough approvals by operators that it trusts.
func (m *Authority) acceptsApprovals(s *AuthorityState, r Request) bool {
	approved := s.Approved[r.operatorSet()]
	enough, known := approved.hasQuorum(r.operatorSet()), r.operatorSet() == s.Pinned
	if m.Fault&OneApproval != 0 {
		enough = approved != 0
	}
	if m.Fault&TrustReplaced != 0 {
		known = r.operatorSet() <= s.Pinned
	}
	return enough && known || m.Fault&TrustLog != 0
}

// isSuccessorProvable reports whether a later check finds that the successor was approved.
func (m *Authority) isSuccessorProvable(s *AuthorityState) bool {
	return m.Fault&CiteEarly == 0 || s.Provision != Ended
}

// The properties of this model.
const (
	TwoApprovals Property = "authority: no share leaves without enough operators' approvals"
	NotReplaced  Property = "authority: no share leaves on approvals of operators whom the holder knows to be replaced"
	OneSuccessor Property = "authority: the approvals of a provision serve for one reshare"
	NotDenied    Property = "authority: no share leaves after a denial, where the leader tells the truth"
	Checkable    Property = "erasure: a later check finds that the sharing in force was approved"
)

// Broken names the properties that a step violates.
func (m *Authority) Broken(before AuthorityState, step Step[AuthorityState, AuthorityAction]) []Property {
	s, r := &step.After, step.Action.Request
	var broken violations
	if step.Action.Kind == ReleasesShare {
		broken.addUnless(s.Approved[r.operatorSet()].hasQuorum(r.operatorSet()), TwoApprovals)
		broken.addUnless(r.operatorSet() == before.Pinned, NotReplaced)
		broken.addUnless(!s.Released[ForSuccessor] || !s.Released[ForSecondSuccessor], OneSuccessor)
		broken.addUnless(m.Lies || !s.Denied || r == ForLaterProvision, NotDenied)
	}
	broken.addUnless(s.Successor != Succeeded || m.isSuccessorProvable(s), Checkable)
	return broken
}
