package model

// This file models what commands change in the replicated state. Random walks compare
// package fsm with it.

// MayClose reports whether the state lets a ceremony be closed as a success.
func (m *Ceremonies) MayClose(s *State, c *Ceremony) bool {
	if m.has(CloseEarly) && c.deals() {
		return s.Sharings[c.Sharing].Status == Staged && c.Reported != 0
	}
	return c.Kind != None && c.Reported == c.Recipients && (!c.deals() || s.Sharings[c.Sharing].Status == Staged)
}

// MayRemove reports whether the state allows the removal of a member: t holders have to remain.
func (m *Ceremonies) MayRemove(s *State, n Node) bool {
	if !s.Members.Has(n) || s.Members.Len() == 1 {
		return false
	}
	inForce := &s.Sharings[s.InForce]
	return m.has(RemoveFreely) || !s.HasDKEK() || !inForce.Holders.Has(n) ||
		(s.Members&inForce.Holders&^NodesOf(n)).Len() >= inForce.threshold()
}

// nextNumber returns the epoch and attempt of a new sharing. An epoch is not used again
// if a holder may have kept a share of it permanently.
func (s *Log) nextNumber() (epoch, attempt uint8) {
	known, kept := false, false
	for _, sharing := range s.Sharings[:s.Known] {
		if sharing.Epoch == s.Epoch && sharing.Status != Forgotten {
			known, kept = true, kept || sharing.Status != Dropped || sharing.Acked == sharing.Holders
		}
	}
	if known && !kept {
		return s.Epoch, s.Attempt + 1
	}
	return s.Epoch + 1, 1
}

// MayRotate reports whether the state allows a member to change its key: not while it
// takes part in an open ceremony, nor while a reshare to it may follow a provision.
func (s *State) MayRotate(n Node) bool {
	for i := range s.Open {
		c := &s.Open[i]
		if c.Kind != None &&
			(c.Recipients | c.Dealers | NodesOf(c.Opener) | s.Sharings[c.Sharing].Holders | c.Successor).Has(n) {
			return false
		}
	}
	return s.Members.Has(n) && !s.Successor.Has(n)
}

// SuccessorHolders returns the holders of the reshare that may be opened on a provision's approvals.
func (m *Ceremonies) SuccessorHolders(s *State) Nodes {
	next := s.Successor
	if c := &s.Open[filling]; next == 0 && c.Approved && c.Sharing == s.InForce && m.has(CiteUnended) {
		next = c.Successor
	}
	if !s.Members.Contains(next) {
		return 0
	}
	return next
}

// open opens a ceremony that deals, with a new sharing.
func (s *State) open(a Action, dealers Nodes) {
	s.Epoch, s.Attempt = s.nextNumber()
	s.Sharings[s.Known] = Sharing{Status: Dealing, Epoch: s.Epoch, Attempt: s.Attempt, Holders: a.Holders}
	s.Open[dealing] = Ceremony{
		Kind: a.Ceremony, Sharing: s.Known, FromFiles: a.FromFiles, Opener: a.Node,
		Dealers: dealers, Recipients: a.Holders, Keys: a.Holders,
	}
	if a.Cites {
		s.Open[dealing].Approved = true
		if provision := &s.Open[filling]; s.Successor == 0 {
			provision.Successor, provision.Followed = 0, s.Known
		}
		s.Successor = 0
	}
	s.Known++
}

// acknowledge records a holder's acknowledgement. The last one stages the sharing.
func (s *State) acknowledge(c *Ceremony, n Node) {
	sharing := &s.Sharings[c.Sharing]
	sharing.Acked |= NodesOf(n)
	if sharing.Acked == sharing.Holders {
		sharing.Status, c.Secrets = Staged, 0
	}
}

// close ends a ceremony and does everything that follows from it.
func (m *Ceremonies) close(s *State, c *Ceremony, outcome Outcome) {
	ended := *c
	*c = Ceremony{}
	sharing := &s.Sharings[ended.Sharing]
	if outcome != Success && outcome != Unproven {
		s.Due = s.Due || ended.Released && ended.Kind != Create && !m.has(NeverDue)
		sharing.Exposed = sharing.Exposed || ended.GivenTo&^ended.Reported != 0
	}
	switch {
	case outcome != Success && ended.Followed != 0:
		s.Sharings[ended.Followed].Unapproved = true
	case outcome == Success && ended.Successor != 0 && sharing.Status == Proven:
		s.Successor = ended.Successor
	}
	switch stays := outcome == Unproven || outcome == Expired && ended.Kind == Reshare; {
	case outcome == Success && (ended.deals() || sharing.Status == Staged && sharing.Reported == sharing.Holders):
		m.activateSharing(s, ended.Sharing)
	case ended.deals() && !(stays && sharing.Status == Staged):
		sharing.Status = Dropped
	}
}

// activateSharing replaces the sharing in force, and ends the ceremonies that take
// shares of another sharing.
func (m *Ceremonies) activateSharing(s *State, next uint8) {
	for i := range s.Sharings {
		switch status := &s.Sharings[i].Status; *status {
		case Proven:
			*status = Superseded
		case Staged:
			*status = Dropped
		}
	}
	s.Sharings[next].Status, s.InForce, s.Successor = Proven, next, 0
	for i := range s.Open {
		c := &s.Open[i]
		source := c.Sharing
		if c.Kind != None && (c.deals() || source != next) &&
			!(!c.deals() && s.Sharings[source].Status == Superseded && m.MayClose(s, c)) {
			m.close(s, c, Void)
		}
	}
	s.Due = s.Sharings[next].Exposed && !m.has(ForgetDue|NeverDue)
}

// remove removes members, and ends what needs them.
func (m *Ceremonies) remove(s *State, gone Nodes) {
	s.Members &^= gone
	if m.has(KeepCeremonies) {
		return
	}
	for i := range s.Open {
		if c := &s.Open[i]; c.Kind != None && !s.Members.Contains(s.requiredNodes(c)) {
			m.close(s, c, Void)
		}
	}
	for i := range s.Sharings {
		if sharing := &s.Sharings[i]; sharing.Status == Staged && !s.Members.Contains(sharing.Holders) {
			sharing.Status = Dropped
		}
	}
	if c := &s.Open[filling]; c.Kind != None && s.Sharings[c.Sharing].Status == Dropped {
		m.close(s, c, Void)
	}
}

// requiredNodes returns the nodes without which a ceremony cannot succeed. A drill needs any t
// holders, so none of them is listed. Dealers are needed until all holders have their shares.
func (s *State) requiredNodes(c *Ceremony) Nodes {
	needed := c.Recipients | NodesOf(c.Opener)
	if s.Sharings[c.Sharing].Status == Dealing {
		needed |= c.Dealers
	}
	return needed
}
