package model

// addErasures adds the steps in which a node checks the proof of the sharing in force, and
// erases shares that nobody will need again.
func (x *successors) addErasures(n Node) {
	if s := &x.from; s.HasDKEK() && s.hasValidProof() && !s.Proofs[s.InForce].Has(n) {
		x.add(Action{Kind: WritesProof, Node: n, Sharing: s.InForce},
			func(s *State) { s.Proofs[s.InForce] |= NodesOf(n) })
	}
	for i := range x.from.Known {
		if x.mayErase(&x.from, i, n) {
			x.add(Action{Kind: ErasesShare, Node: n, Sharing: i}, func(s *State) { s.Shares[i] &^= NodesOf(n) })
		}
	}
}

// mayErase reports whether a node may erase a share. A share that never came into force
// may go unless the node has reported on it. A former share may go once the node has
// seen the proof of the sharing in force and has its share of that.
func (m *Ceremonies) mayErase(s *State, i uint8, n Node) bool {
	sharing, inForce := &s.Sharings[i], &s.Sharings[s.InForce]
	switch {
	case !s.Shares[i].Has(n):
		return false
	case sharing.Status == Dropped && !s.Proofs[i].Has(n) && !s.Reporter[i].Has(n) && !s.Torn.Has(n):
		return true
	case m.has(EraseEarly) && i == s.InForce && s.Sharings[s.Open[dealing].Sharing].Acked.Has(n) &&
		s.Open[dealing].Kind == Reshare:
		return true
	}
	believes := s.Proofs[s.InForce].Has(n) || !m.Backups && s.hasValidProof()
	safe := !inForce.Holders.Has(n) || s.Shares[s.InForce].Has(n) || m.has(EraseUnread)
	return s.HasDKEK() && believes && sharing.Epoch < inForce.Epoch && safe
}

// addFailures adds what can go wrong with a node: a restart, a damaged file, an absence, or
// the loss of the machine.
func (x *successors) addFailures(n Node) {
	s, self := &x.from, NodesOf(n)
	var remembers Nodes
	for _, c := range s.Open {
		remembers |= c.Keys | c.Secrets | c.Gathered
	}
	if x.Restarts && remembers.Has(n) {
		x.add(Action{Kind: Restarts, Node: n}, func(s *State) { s.clearMemory(n) })
	}
	if int(s.Damages) < x.Damages {
		for i := range s.Known {
			if s.Shares[i].Has(n) {
				x.add(Action{Kind: IsDamaged, Node: n, Sharing: i},
					func(s *State) { s.Shares[i] &^= self; s.Damages++ })
			}
		}
	}
	if s.Away.Len() < x.Absences {
		x.add(Action{Kind: GoesAway, Node: n}, func(s *State) { s.Away |= self })
	}
	if s.Lost.Len() < x.Losses {
		x.add(Action{Kind: IsLost, Node: n}, func(s *State) {
			s.clearMemory(n)
			s.Lost |= self
			for i := range s.Sharings {
				s.Shares[i] &^= self
				s.Reporter[i] &^= self
				s.Proofs[i] &^= self
			}
		})
	}
}

func (s *State) clearMemory(n Node) {
	for i := range s.Open {
		c := &s.Open[i]
		c.Keys, c.Secrets = c.Keys&^NodesOf(n), c.Secrets&^NodesOf(n)
		if !c.isProvisioned(n) {
			c.Gathered &^= NodesOf(n)
		}
	}
}

// remove adds the removal of members. The node that is asked to remove one checks first which
// nodes answer: a majority has to remain, and enough holders that can give their share.
func (x *successors) remove() {
	s := &x.from
	for n := range s.Members.All() {
		if int(s.Removals) < x.Removals && x.MayRemove(s, n) && (x.has(RemoveFreely) || s.canSpare(n)) {
			x.add(Action{Kind: Removes, Node: n}, func(s *State) {
				s.clearMemory(n)
				x.Ceremonies.remove(s, NodesOf(n))
				s.Removals++
			})
		}
	}
}

func (s *State) canSpare(n Node) bool {
	live, able, self := s.live(), s.readyHolders(s.InForce), NodesOf(n)
	majority := !live.Has(n) || 2*(live&^self).Len() > (s.Members&^self).Len()
	shares := !s.HasDKEK() || !able.Has(n) || s.liveMargin() > 0
	return majority && shares
}

// recover adds a recovery without the lost members, for when too many are lost.
func (x *successors) recover() {
	live := x.from.live()
	if live == 0 {
		return
	}
	x.add(Action{Kind: Recovers, Holders: live}, func(s *State) {
		x.voidAll(s)
		x.Ceremonies.remove(s, s.Members&^live)
	})
}

// normalise clears what makes no difference any more, so that equivalent states are equal.
func (m *Ceremonies) normalise(s *State) {
	s.Away &= s.Members
	for i := range s.Sharings {
		sharing := &s.Sharings[i]
		over := sharing.Status == Superseded || sharing.Status == Dropped
		if over && sharing.Acked != sharing.Holders || sharing.Status == Superseded {
			sharing.Acked = 0
		}
		if over {
			sharing.Reported, sharing.Exposed = 0, false
		}
		s.Shares[i] &= s.Members
		s.Proofs[i] &= s.Members
		s.Reporter[i] &= s.Shares[i]
		if !m.Backups { // a sharing that was in force is never dropped, and its proof can be checked at any time
			s.Proofs[i] = 0
			if sharing.Status == Proven || sharing.Status == Superseded {
				s.Reporter[i] = 0
			}
		}
	}
}
