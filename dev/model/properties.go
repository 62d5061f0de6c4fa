package model

// The properties of the ceremonies' model.
const (
	Durable       Property = "durability: only the loss of machines leaves fewer holders than it takes to put the DKEK together"
	NoWorse       Property = "durability: where a new holder does not answer, no fewer holders can be lost after a reshare than before"
	LastShare     Property = "durability: a holder erases no share that was in force while it cannot read that of the sharing in force"
	Provable      Property = "erasure: everybody can check the proof of the sharing in force"
	HeldByMembers Property = "durability: while a sharing may come into force, all its holders are members"
	Announced     Property = "secrecy: where shares in force went to a host that never reported, a reshare is due"
	NothingKept   Property = "secrecy: a host that has proven its shares keeps nothing of others"
	DrillPossible Property = "advice: there is a drill that can work while the DKEK can be put together"
)

// Broken names the properties that a step violates.
func (m *Ceremonies) Broken(before State, step Step[State, Action]) []Property {
	after, kind := &step.After, step.Action.Kind
	var broken violations
	if before.HasDKEK() {
		spare, was := after.lossMargin(), before.lossMargin()
		givenUp := before.Members&before.Away&^after.Members != 0
		broken.addUnless(kind == IsLost || kind == IsDamaged || givenUp || spare >= 0 || was < 0, Durable)
		inForce := &after.Sharings[after.InForce]
		broken.addUnless(kind != Closes || spare >= was ||
			(after.Shares[after.InForce]&after.Members) == inForce.Holders, NoWorse)
	}
	if a := step.Action; a.Kind == ErasesShare && before.Sharings[a.Sharing].Status == Superseded {
		inForce := before.Sharings[before.InForce].Holders.Has(a.Node)
		broken.addUnless(!inForce || before.Shares[before.InForce].Has(a.Node), LastShare)
	}
	broken.addUnless(!after.HasDKEK() || after.hasValidProof() || after.Restored, Provable)
	left, staged := after.leftoverStaged()
	broken.addUnless(!staged || after.Members.Contains(after.Sharings[left].Holders), HeldByMembers)
	broken.addUnless(!after.HasDKEK() || !after.Sharings[after.InForce].Exposed || after.Due, Announced)
	for _, c := range after.Open {
		broken.addUnless(c.Gathered&c.Reported == 0, NothingKept)
	}
	broken.addUnless(!after.HasDKEK() || after.liveMargin() < 0 || m.canDrill(after), DrillPossible)
	return broken
}

// canDrill reports whether one of the drills that can be opened can work.
func (m *Ceremonies) canDrill(s *State) bool {
	for _, source := range m.drillable(s) {
		c := Ceremony{Kind: Drill, Sharing: source}
		if m.canGather(s, &c, 0) {
			return true
		}
	}
	return false
}

// Waits reports whether something can go on without help: the reshare that follows a provision,
// or an approved ceremony for which every node and every share that it needs is available.
func (m *Ceremonies) Waits(s State) bool {
	if !s.hasMajority() {
		return false
	}
	if m.readySuccessor(&s) != 0 {
		return true
	}
	for i := range s.Open {
		if c := &s.Open[i]; c.Kind != None && c.Approved && (s.Lost|s.Away)&c.Recipients == 0 && m.canEnd(&s, c) {
			return true
		}
	}
	return false
}

// canEnd reports whether the shares that a ceremony needs to end are available.
func (m *Ceremonies) canEnd(s *State, c *Ceremony) bool {
	sharing := &s.Sharings[c.Sharing]
	switch {
	case c.Kind == Provision && c.Reported == c.Recipients:
		return true
	case !c.deals():
		return m.canGather(s, c, 0)
	case sharing.Status == Staged:
		return s.readyHolders(c.Sharing) == sharing.Holders
	}
	undealt := c.Dealers &^ c.Dealt
	return (s.Lost|s.Away)&c.Dealers == 0 &&
		(c.Kind == Create || c.FromFiles || s.readyHolders(s.InForce).Contains(undealt))
}
