package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// An Escrow holds the terms of a [CeremonyEscrow], which deals shares of the DKEK to people instead
// of nodes. Each person receives a file that is encrypted to their own key.
//
// The dealers are a threshold of the nodes that hold the current sharing, which is called the
// escrow's source. [View.ProvenSharing] returns that sharing. After the approval:
//
//  1. Each dealer splits its partial into one sub-share for each person, and publishes its dealing
//     (the commitments to those sub-shares) with a [DealingRecord].
//  2. When all dealers have done so, each commits a [Release] and sends the sub-shares to the writers,
//     the nodes that write the people's files. Each sub-share is encrypted to its person's key.
//  3. A writer puts a person's sub-shares, which together form that person's share, into one file. It
//     records the file with a [FileWritten].
//
// No device proves these shares. They do not replace the current sharing, and get no [SharingRow].
type Escrow struct {
	// Plan is the dealing plan. Unlike in other dealing plans, Plan.Holders are people and not nodes.
	// Plan.Dealers are nodes, identified by their current node keys. An escrow has no epoch of its own:
	// Plan.Epoch and Plan.Attempt are those of the source, and Plan.Previous is the source's hash.
	Plan dkek.Plan `cbor:"1,keyasint"`
	// People lists the people in the same order as Plan.Holders.
	People []EscrowPerson `cbor:"2,keyasint"`
}

// soleEscrowSince is the first command version in which a sole operator can create an escrow of one person.
const soleEscrowSince = 14

// EitherEscrowSince is the first command version in which an escrow of two people can have a threshold of 1.
const EitherEscrowSince = 15

// CheckOperators returns an error if operators may not create the escrow. A threshold of 1 gives each person every
// key for ever, so it requires that one operator can already obtain them all. For an escrow of one person, that must
// also be the only operator.
func (e *Escrow) CheckOperators(operators OperatorSet) *Error {
	switch n := len(operators.Operators); {
	case e.Plan.Threshold >= 2:
	case len(e.People) == 1 && n != 1:
		return refuse(NotAllowed, "an escrow requires at least two people, because the cluster has %d operators", n)
	case operators.Approvals > 1:
		return refuse(NotAllowed,
			"the threshold of an escrow must be at least 2, because the policy requires %d approvals",
			operators.Approvals)
	}
	return nil
}

// An EscrowPerson is a person who receives a share in an escrow.
type EscrowPerson struct {
	Name string `cbor:"1,keyasint"`
	// Recipient is the person's public key, an X25519 recipient in the format of the age encryption
	// tool. This package checks only its syntax. The operators' program and the dealers check that
	// it is a valid key.
	Recipient string `cbor:"2,keyasint"`
	// Writer is the node that writes the person's file. It must hold a share of the source.
	Writer dkek.NodeID `cbor:"3,keyasint"`
}

// Who converts p to a [dkek.Person], which omits the writer.
func (p EscrowPerson) Who() dkek.Person { return dkek.Person{Name: p.Name, Recipient: p.Recipient} }

// Whose returns e.People, converted to [dkek.Person].
func (e *Escrow) Whose() []dkek.Person {
	var people []dkek.Person
	for _, p := range e.People {
		people = append(people, p.Who())
	}
	return people
}

// Person returns the person with the given name, and whether there is one.
func (e *Escrow) Person(name string) (EscrowPerson, bool) {
	i := slices.IndexFunc(e.People, func(p EscrowPerson) bool { return p.Name == name })
	if i < 0 {
		return EscrowPerson{}, false
	}
	return e.People[i], true
}

// Writes reports whether the node is the writer of any person's file.
func (e *Escrow) Writes(id dkek.NodeID) bool {
	return slices.ContainsFunc(e.People, func(p EscrowPerson) bool { return p.Writer == id })
}

// validateEscrow checks that the dealing plan of an escrow matches the people and the source sharing
// that r names.
func (r *CeremonyRequest) validateEscrow(version uint64) *Error {
	plan := &r.Escrow.Plan
	// Whose returns the people's names and public keys.
	if err := plan.ValidateEscrowPeople(r.Ceremony, r.Escrow.Whose()); err != nil {
		return refuse(BadRequest, "%v", err)
	}
	allowsThresholdOne := version >= EitherEscrowSince || (version >= soleEscrowSince && len(r.Escrow.People) == 1)
	if plan.Threshold < 2 && !allowsThresholdOne {
		// Members that run an older release refuse the request with exactly this text.
		return refuse(BadRequest, "dkek: escrow plan: %v: "+
			"threshold 1 would give one person the whole DKEK: it must be at least 2", dkek.ErrInvalidPlan)
	}
	// In the dealing plan of an escrow, all four fields describe the source (see Escrow.Plan).
	planSource := SharingRef{Epoch: plan.Epoch, Attempt: plan.Attempt, Hash: plan.Previous, KCV: plan.KCV}
	if planSource != r.Source || plan.Cluster != r.Cluster {
		return refuse(BadRequest, "malformed ceremony request: the escrow does not match its source set of DKEK shares")
	}
	return nil
}

// prepareEscrow checks an escrow request against the state, and records the nodes that take part,
// the dealers and the writers, in c.Holders. All of them must be members that hold a share of the
// current sharing, and no other escrow may be open.
func (t *txn) prepareEscrow(req *CeremonyRequest, c *Ceremony) *Error {
	if err := req.Escrow.CheckOperators(t.cluster().Operators); err != nil {
		return err
	}
	current, ok := t.ProvenSharing()
	if !ok || current.Ref() != req.Source {
		return refuse(Conflict, "the escrow request does not refer to the current DKEK shares: request it again")
	}
	source := current.Sharing() // the public description, without the row's status and progress
	if err := req.Escrow.Plan.ValidateEscrowSource(&source, current.KCV); err != nil {
		return refuse(BadRequest, "%v", err)
	}

	for _, dealer := range req.Escrow.Plan.Dealers {
		// m.Holder returns the member's node ID and the fingerprint of its current node key.
		if m, ok := t.Member(dealer.Node); !ok || m.Holder() != dealer {
			return refuse(NotAllowed,
				"node %v cannot distribute shares: it is not a member, or its node key has changed; "+
					"request the escrow again", dealer.Node)
		}
		c.Holders = append(c.Holders, dealer.Node)
	}
	for _, person := range req.Escrow.People {
		if _, ok := t.Member(person.Writer); !ok || !current.hasHolder(person.Writer) {
			return refuse(NotAllowed,
				"node %v cannot write the escrow file of %s: it is not a member that holds a DKEK share; "+
					"choose a node that holds one",
				person.Writer, person.Name)
		}
		if !slices.Contains(c.Holders, person.Writer) {
			c.Holders = append(c.Holders, person.Writer)
		}
	}
	slices.SortFunc(c.Holders, compareNodeIDs)

	for _, other := range t.listOpenCeremonies() {
		if other.Kind == CeremonyEscrow {
			return ceremonyInProgressError(other, "escrow files are already being created")
		}
	}
	return nil
}

// recordEscrowDealing verifies a dealer's statement and stores it in the row of an escrow ceremony.
// stmt is the decoded form of signed. A dealer may repeat its statement, but not change it. The caller
// must have checked that stmt.Ceremony is an escrow.
func (t *txn) recordEscrowDealing(signed Signed, stmt *DealingStatement) *Error {
	c, err := t.requireLiveCeremony(stmt.Ceremony)
	if err != nil {
		return err
	}
	if stmt.Cluster != t.cluster().ID {
		return refuse(Conflict, "malformed request: the escrow shares were generated for another cluster")
	}
	dealer, err := t.lookupMember(stmt.Dealing.Dealer)
	if err != nil {
		return err
	}
	if err := verifyMessage(dealer.Public, DomainDealing, signed.Statement, signed.Signature); err != nil {
		return err
	}

	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	if stmt.PlanHash != req.Escrow.Plan.Hash() {
		return refuse(Conflict, "malformed request: the escrow shares do not match the ceremony request")
	}
	if err := stmt.Dealing.Validate(&req.Escrow.Plan); err != nil {
		return refuse(BadRequest, "%v", err)
	}

	// Look for an earlier statement by this dealer. The stored statements were decoded and verified
	// when they were recorded, so decoding them does not fail.
	for _, existing := range c.Dealings {
		var existingStmt DealingStatement
		if existing.decodeUnverified(&existingStmt) != nil || existingStmt.Dealing.Dealer != dealer.ID {
			continue
		}
		if bytes.Equal(existing.Statement, signed.Statement) {
			return nil
		}
		return refuse(Conflict, "node %v has already generated different shares for this escrow: "+
			"if the ceremony fails, request a new escrow", dealer.ID)
	}

	updated := *c
	updated.Dealings = append(slices.Clone(c.Dealings), signed)
	t.putRow(&updated)
	t.auditCeremony("dealing", c, dealer.ID.String(), newAttrs("dealer", t.formatNode(dealer.ID)))
	return nil
}

// DealtBy returns the dealing that a dealer has recorded in the escrow c, and whether there is one.
func (c *Ceremony) DealtBy(id dkek.NodeID) (dkek.Dealing, bool) {
	for _, signed := range c.Dealings {
		var stmt DealingStatement
		if signed.decodeUnverified(&stmt) == nil && stmt.Dealing.Dealer == id {
			return stmt.Dealing, true
		}
	}
	return dkek.Dealing{}, false
}

// Escrowed returns the public description of the sharing that the escrow c has dealt. req is the
// request of c. The result is nil if c is not an escrow, or if its dealings are incomplete or invalid.
func (c *Ceremony) Escrowed(req *CeremonyRequest) *dkek.Sharing {
	if req.Escrow == nil || len(c.Dealings) != len(req.Escrow.Plan.Dealers) {
		return nil
	}
	var dealings []dkek.Dealing
	for _, dealer := range req.Escrow.Plan.Dealers {
		dealing, ok := c.DealtBy(dealer.Node)
		if !ok {
			return nil
		}
		dealings = append(dealings, dealing)
	}
	sharing, err := dkek.NewSharing(&req.Escrow.Plan, dealings)
	if err != nil {
		return nil
	}
	return sharing
}

// checkEscrowRelease checks a release with the purpose [ReleaseEscrow], which must go from a dealer
// (release.Holder) to a writer (release.Recipient). All dealings must have been recorded first, so
// that every file belongs to the same sharing. req is the request of c.
func (t *txn) checkEscrowRelease(release *Release, c *Ceremony, req *CeremonyRequest) *Error {
	current, ok := t.ProvenSharing()
	switch {
	case c.Kind != CeremonyEscrow || req.Escrow.Plan.DealerIndex(release.Holder) < 0:
		return refuse(NotAllowed,
			"malformed request: node %v is not assigned to distribute escrow shares in ceremony %v",
			release.Holder, c.ID)
	case !req.Escrow.Writes(release.Recipient):
		return refuse(NotAllowed, "malformed request: node %v is not assigned to write an escrow file in ceremony %v",
			release.Recipient, c.ID)
	case release.KeyHash != dkek.Hash{}: // sub-shares are encrypted to the people's keys, not to the writer's
		return refuse(BadRequest,
			"malformed request: a release of escrow shares must not specify a key: "+
				"the ceremony request lists the escrow keys")
	case !ok || current.Ref() != req.Source:
		return refuse(Conflict, "the DKEK shares have been replaced since the escrow was requested: request it again")
	case c.Escrowed(req) == nil: // the recorded dealings do not form a complete sharing yet
		return refuse(WrongState,
			"some nodes have not generated their escrow shares yet: wait, and check that they are online")
	}
	return nil
}

// checkEscrowComplete checks that a file has been recorded for every person.
func (t *txn) checkEscrowComplete(c *Ceremony) *Error {
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	for _, person := range req.Escrow.People {
		if c.FileFor(person.Name) == (dkek.Hash{}) { // no file hash is recorded
			return refuse(WrongState, "the ceremony is incomplete: the escrow file of %s has not been written yet; "+
				"it must be written on node %v", person.Name, person.Writer)
		}
	}
	return nil
}

// checkEscrowIncomplete returns an error if all files have been recorded. It prevents a complete
// escrow from being closed with [OutcomeFailed] or [OutcomeLost], for example by a dealer that has
// restarted and no longer has its sub-shares in memory.
func (t *txn) checkEscrowIncomplete(c *Ceremony) *Error {
	if t.checkEscrowComplete(c) == nil {
		return refuse(WrongState,
			"cannot abort ceremony %v: all its escrow files have been written, so the escrow is complete", c.ID)
	}
	return nil
}
