package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Escrow says who is dealt shares of the DKEK, by whom, and where the files are written.
type Escrow struct {
	// Plan has the people as its holders and t holders of the source as its dealers,
	// under their present keys. Its epoch and attempt are the source's.
	Plan   dkek.Plan      `cbor:"1,keyasint"`
	People []EscrowPerson `cbor:"2,keyasint"` // in the order of the plan's holders
}

// EscrowPerson is a person who is dealt a share. The state checks only the form of a
// recipient. nodectl, before an operator signs, and every dealer check that it really is one.
type EscrowPerson struct {
	Name      string      `cbor:"1,keyasint"`
	Recipient string      `cbor:"2,keyasint"` // age, X25519
	Writer    dkek.NodeID `cbor:"3,keyasint"` // the holder at which the person's file is written
}

// Who returns the person without the node that writes the file.
func (p EscrowPerson) Who() dkek.Person { return dkek.Person{Name: p.Name, Recipient: p.Recipient} }

// Whose returns the people in the form that the plan uses.
func (e *Escrow) Whose() []dkek.Person {
	var people []dkek.Person
	for _, p := range e.People {
		people = append(people, p.Who())
	}
	return people
}

// Person finds a person by name.
func (e *Escrow) Person(name string) (EscrowPerson, bool) {
	i := slices.IndexFunc(e.People, func(p EscrowPerson) bool { return p.Name == name })
	if i < 0 {
		return EscrowPerson{}, false
	}
	return e.People[i], true
}

// Writes tells whether a node writes a person's file.
func (e *Escrow) Writes(id dkek.NodeID) bool {
	return slices.ContainsFunc(e.People, func(p EscrowPerson) bool { return p.Writer == id })
}

// validateEscrow checks that the plan is for the people who are named, and for the source.
func (o *CeremonyRequest) validateEscrow(uint64) *Error {
	plan := &o.Escrow.Plan
	if err := plan.Escrows(o.Ceremony, o.Escrow.Whose()); err != nil {
		return refuse(BadRequest, "%v", err)
	}
	source := SharingRef{Epoch: plan.Epoch, Attempt: plan.Attempt, Hash: plan.Previous, KCV: plan.KCV}
	if source != o.Source || plan.Cluster != o.Cluster {
		return refuse(BadRequest, "the plan of the escrow is of another sharing than its source")
	}
	return nil
}

// prepareEscrow checks an escrow: it is of the sharing in force, t holders deal, holders
// write the files, and no other escrow is open.
func (t *txn) prepareEscrow(o *CeremonyRequest, row *Ceremony) *Error {
	proven, ok := t.ProvenSharing()
	if !ok || proven.Ref() != o.Source {
		return refuse(Conflict, "the Open's source is not the sharing in force")
	}
	sharing := proven.Sharing()
	if err := o.Escrow.Plan.EscrowOf(&sharing, proven.KCV); err != nil {
		return refuse(BadRequest, "%v", err)
	}
	for _, d := range o.Escrow.Plan.Dealers {
		if m, ok := t.Member(d.Node); !ok || m.Holder() != d {
			return refuse(NotAllowed, "dealer %v is not a member with this key", d.Node)
		}
		row.Holders = append(row.Holders, d.Node)
	}
	for _, p := range o.Escrow.People {
		if _, ok := t.Member(p.Writer); !ok || !proven.hasHolder(p.Writer) {
			return refuse(NotAllowed, "node %v is to write the file of %s, but is not a member that holds a share", p.Writer, p.Name)
		}
		if !slices.Contains(row.Holders, p.Writer) {
			row.Holders = append(row.Holders, p.Writer)
		}
	}
	slices.SortFunc(row.Holders, func(a, b dkek.NodeID) int { return bytes.Compare(a[:], b[:]) })
	for _, c := range t.listOpenCeremonies() {
		if c.Kind == CeremonyEscrow {
			return ceremonyInProgressError(c, "shares are dealt to people")
		}
	}
	return nil
}

// recordEscrowDealing records the dealing of an escrow's dealer.
func (t *txn) recordEscrowDealing(signed Signed, s *DealingStatement) *Error {
	c, err := t.requireLiveCeremony(s.Ceremony)
	if err != nil {
		return err
	}
	if s.Cluster != t.cluster().ID {
		return refuse(Conflict, "statement of another cluster")
	}
	m, err := t.lookupMember(s.Dealing.Dealer)
	if err != nil {
		return err
	}
	if err := verifyMessage(m.Public, DomainDealing, signed.Statement, signed.Signature); err != nil {
		return err
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	if s.PlanHash != o.Escrow.Plan.Hash() {
		return refuse(Conflict, "dealing for another plan")
	}
	if err := s.Dealing.Validate(&o.Escrow.Plan); err != nil {
		return refuse(BadRequest, "%v", err)
	}
	for _, other := range c.Dealings {
		var had DealingStatement
		if other.decodeUnverified(&had) != nil || had.Dealing.Dealer != m.ID {
			continue
		}
		if bytes.Equal(other.Statement, signed.Statement) {
			return nil
		}
		return refuse(Conflict, "dealer %v has dealt already", m.ID)
	}
	next := *c
	next.Dealings = append(slices.Clone(c.Dealings), signed)
	t.putRow(&next)
	t.auditCeremony("dealing", c, m.ID.String(), newAttrs("dealer", t.formatNode(m.ID)))
	return nil
}

// DealtBy returns the dealing that a dealer has recorded in this escrow.
func (c *Ceremony) DealtBy(id dkek.NodeID) (dkek.Dealing, bool) {
	for _, signed := range c.Dealings {
		var s DealingStatement
		if signed.decodeUnverified(&s) == nil && s.Dealing.Dealer == id {
			return s.Dealing, true
		}
	}
	return dkek.Dealing{}, false
}

// Escrowed returns the public half of what an escrow has dealt; nil until all dealers
// have dealt.
func (c *Ceremony) Escrowed(o *CeremonyRequest) *dkek.Sharing {
	if o.Escrow == nil || len(c.Dealings) != len(o.Escrow.Plan.Dealers) {
		return nil
	}
	var dealings []dkek.Dealing
	for _, d := range o.Escrow.Plan.Dealers {
		dealing, ok := c.DealtBy(d.Node)
		if !ok {
			return nil
		}
		dealings = append(dealings, dealing)
	}
	sharing, err := dkek.NewSharing(&o.Escrow.Plan, dealings)
	if err != nil {
		return nil
	}
	return sharing
}

// checkEscrowRelease checks a release of an escrow: it comes from a dealer, goes to a
// node that writes a file, and comes after all dealers have dealt.
func (t *txn) checkEscrowRelease(b *Release, c *Ceremony, o *CeremonyRequest) *Error {
	proven, ok := t.ProvenSharing()
	switch {
	case c.Kind != CeremonyEscrow || o.Escrow.Plan.DealerIndex(b.Holder) < 0:
		return refuse(NotAllowed, "node %v is not a dealer to people in ceremony %v", b.Holder, c.ID)
	case !o.Escrow.Writes(b.Recipient):
		return refuse(NotAllowed, "node %v writes no file in ceremony %v", b.Recipient, c.ID)
	case b.KeyHash != dkek.Hash{}:
		return refuse(BadRequest, "a release to people names no key: the Open names their keys")
	case !ok || proven.Ref() != o.Source:
		return refuse(Conflict, "the ceremony's source is not the sharing in force any more")
	case c.Escrowed(o) == nil:
		return refuse(WrongState, "not all dealers have dealt")
	}
	return nil
}

// checkEscrowComplete checks that every person's file is written.
func (t *txn) checkEscrowComplete(c *Ceremony) *Error {
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	for _, p := range o.Escrow.People {
		if c.FileFor(p.Name) == (dkek.Hash{}) {
			return refuse(WrongState, "the file of %s is not written", p.Name)
		}
	}
	return nil
}

// checkEscrowIncomplete refuses to give up an escrow whose files are all written.
func (t *txn) checkEscrowIncomplete(c *Ceremony) *Error {
	if t.checkEscrowComplete(c) == nil {
		return refuse(WrongState, "all files of ceremony %v are written: nothing is lost", c.ID)
	}
	return nil
}
